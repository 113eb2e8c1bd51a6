"""Whether the defaults are good for every kind of job."""

import sys
from pathlib import Path

sys.path.append(str(Path(__file__).parents[2]))  # for tests.simulator
