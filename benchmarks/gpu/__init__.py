"""What a session costs a loop on a GPU, and how good the nodes' model is."""

import sys
from pathlib import Path

sys.path.append(str(Path(__file__).parents[2]))  # for tests.simulator
