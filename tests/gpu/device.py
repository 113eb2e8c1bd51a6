"""The device and the size of the situations. ``conftest.py`` chooses them for all processes."""

import os

KIND = os.environ["GPU_SUITE_DEVICE"]
"""``cuda``, ``cpu``, or ``late`` for the simulated device of ``tests/backend/late_gpu.py``."""
IS_CUDA = KIND == "cuda"
IS_LATE = KIND == "late"
DEVICE = "cpu" if KIND == "cpu" else "cuda"
IS_TINY = os.environ["GPU_SUITE_SIZE"] == "tiny"
