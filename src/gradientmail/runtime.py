"""Pickles of version 0.8.0 name the result of ``spawn_context`` by this module."""

import sys

from gradientmail.utils import child_processes as workers

sys.modules[f"{__name__}.workers"] = workers
