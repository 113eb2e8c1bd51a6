"""The callbacks offer what they offered in the last release."""

from tests.promises.interface import broken_promises


def test_every_name_is_there_and_takes_what_it_took():
    assert broken_promises("e221aca", trainers=True) == []
