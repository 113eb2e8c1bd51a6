"""What the last release's manual offered is still offered, or has an upgrade step."""

import pytest
from tests.promises.interface import broken_promises, described, lacking

import gradientmail as gm


def test_every_documented_name_and_flag_works_as_before_or_has_an_upgrade_step():
    assert broken_promises() == []


def test_a_break_needs_its_name_in_the_upgrade_steps(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.delattr(gm.Session, "end_run")
    broken = "gradientmail:Session.end_run: it is gone"
    assert broken in broken_promises(steps="Use `close`.")
    assert broken not in broken_promises(steps="Replace `session.end_run()`.")


def test_the_comparison_notices_a_changed_interface():
    def before(a, b=1, *, c): ...

    def more(a, b=1, d=2, *, c=3): ...

    def reordered(a, c, *, b=1): ...

    def demanding(a, b=1, *, c, d): ...

    found = [lacking(described(before), described(now)) for now in (more, reordered, demanding)]
    assert found == [None, "its arguments have another order or default", "it needs a new argument"]


def test_a_star_import_leaves_a_scripts_mailbox_and_backend_alone():
    assert {"Session", "events"} <= set(gm.__all__)
    assert {"backend", "errors", "mailbox", "patterns"}.isdisjoint(gm.__all__)
