"""The command for ``real_networks/link.py``, which describes it."""

import sys

from real_networks.link import main

if __name__ == "__main__":
    sys.exit(main())
