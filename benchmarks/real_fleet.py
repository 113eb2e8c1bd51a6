"""The command for ``real_networks/real_fleet.py``, which describes it."""

import sys

from real_networks.real_fleet import main

if __name__ == "__main__":
    sys.exit(main())
