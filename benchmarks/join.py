"""The command for ``real_networks/join.py``, which describes it."""

import sys

from real_networks.join import main

if __name__ == "__main__":
    sys.exit(main())
