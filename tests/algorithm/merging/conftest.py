"""Every backend, for the tests that compute in one."""

from tests.core.algorithm.conftest import backend

__all__ = ["backend"]
