"""These tests have real sessions, like those in ``tests/session``."""

from tests.session.conftest import _patient

__all__ = ["_patient"]
