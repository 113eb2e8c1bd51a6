"""What a fleet will gain, with its model, its steps and its links."""

import sys
from pathlib import Path

sys.path.append(str(Path(__file__).parents[2]))  # for tests.simulator
