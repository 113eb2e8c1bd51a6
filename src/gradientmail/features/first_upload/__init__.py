"""Shares the upload of a run's first weights, and spares downloads of weights that a model has."""
