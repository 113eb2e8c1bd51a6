"""How close a new model gets to the loss of data parallelism."""

import sys
from pathlib import Path

sys.path.append(str(Path(__file__).parents[2]))  # for tests.simulator

FRAGMENTS = 8
"""The small models here stand for large ones, and so have as many fragments."""
