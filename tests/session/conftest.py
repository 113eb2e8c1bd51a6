"""Sessions get their time from the test, not from what the machine has left."""

import pytest


@pytest.fixture(autouse=True)
def _patient(patient_sessions: None) -> None:
    """Every test in this folder has real sessions."""
