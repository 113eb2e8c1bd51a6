"""An editable installation of version 0.8.0 names Lightning's entry points by this module."""

import sys

from gradientmail.integrations.launch import entry_points

sys.modules[f"{__name__}.entry_points"] = entry_points
