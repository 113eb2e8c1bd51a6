"""The command for ``real_networks/race.py``, which describes it."""

import sys

from real_networks.race import main

if __name__ == "__main__":
    sys.exit(main())
