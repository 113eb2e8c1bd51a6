"""What fine-tuning a real model on several nodes gains."""

import sys
from pathlib import Path

sys.path.append(str(Path(__file__).parents[2]))  # for tests.simulator
