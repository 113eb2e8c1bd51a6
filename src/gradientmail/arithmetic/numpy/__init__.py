"""The host as a ``Device``: NumPy, with codecs that are faster than the formats' definitions."""
