"""The callback offers what the last release's manual offered."""

from tests.promises.interface import broken_promises


def test_every_documented_name_works_as_before_or_has_an_upgrade_step():
    assert broken_promises("frameworks") == []
