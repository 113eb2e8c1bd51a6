"""An alias that pickles of ``spawn_context`` name: see ``gradientmail.upgrade``."""

import sys

from gradientmail.utils import child_processes as workers

sys.modules[f"{__name__}.workers"] = workers
