"""The parts of ``link.py`` and ``real_fleet.py``."""
