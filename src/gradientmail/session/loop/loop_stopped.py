"""The exception that exits an epoch loop early."""


class LoopStopped(SystemExit):
    """A sharded loader has closed its session, because the node was asked to stop.

    After a signal, the program exits with the usual status for it. After ``gradientmail stop`` the
    status is 0, and the session's ``with`` block suppresses the exception.
    """
