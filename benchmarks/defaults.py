"""The command for ``update_rule/defaults.py``, which describes it."""

import sys

from update_rule.defaults import main

if __name__ == "__main__":
    sys.exit(main())
