"""The implementation of the callbacks for ``lightning`` and ``pytorch_lightning``.

A user may have installed only one of the two packages, so no module here imports either.
"""
