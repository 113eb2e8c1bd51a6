"""The exception that exits an epoch loop early."""


class LoopStopped(SystemExit):
    """The loop has closed its session after a stop signal, and exits with the usual status."""
