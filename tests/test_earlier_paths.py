"""Programs written against earlier releases import the same objects by the paths of that time."""

from importlib import import_module
from pathlib import Path

import pytest

import gradientmail
from gradientmail.earlier_paths import PATHS

PACKAGE = Path(gradientmail.__file__).parent


@pytest.mark.parametrize(("earlier", "today"), PATHS.items())
def test_an_earlier_path_is_the_module_of_today(earlier, today):
    module = import_module(f"gradientmail.{today}")
    assert import_module(f"gradientmail.{earlier}") is module
    assert module.__name__ == module.__spec__.name == f"gradientmail.{today}"


def test_no_file_stands_where_an_earlier_path_leads():
    for path in PATHS:
        assert not (PACKAGE / path.replace(".", "/")).with_suffix(".py").exists()


def test_names_are_imported_by_earlier_paths():
    from gradientmail.clock import MonotonicClock

    from gradientmail.node import Settings, planned
    from gradientmail.runtime import clock

    assert MonotonicClock is clock.MonotonicClock
    assert callable(planned)
    assert callable(Settings)


def test_an_unknown_module_is_not_found():
    with pytest.raises(ModuleNotFoundError, match=r"gradientmail\.clocks"):
        import_module("gradientmail.clocks")
    with pytest.raises(ModuleNotFoundError):
        import_module("other.clock")


def test_the_bill_is_imported_from_the_commands():
    earlier = import_module("gradientmail.commands.bill")
    assert earlier.monthly_dollars is import_module("gradientmail.operations.bill").monthly_dollars
