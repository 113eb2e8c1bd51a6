"""The command for ``real_networks/link.py``, which describes it."""

import sys

from real_networks.harness import BUCKET, CREDENTIALS, OUR_PATH, store, wait_for
from real_networks.link import main
from real_networks.network import HUB, network

__all__ = ["BUCKET", "CREDENTIALS", "HUB", "OUR_PATH", "main", "network", "store", "wait_for"]

if __name__ == "__main__":
    sys.exit(main())
