"""The older models that a run keeps, for ``export`` and ``fork``."""
