"""Events are frozen values with a sentence, and reach callbacks and the log."""

import logging
from dataclasses import FrozenInstanceError, fields
from typing import Literal, get_args, get_origin, get_type_hints

import pytest

from gradientmail import events
from gradientmail.events import Event, LearnerLeft, LearnerLost, RoundClaimed, log_events, reporting
from gradientmail.events.base import shown_bytes, together
from gradientmail.events.reporting import EventEmitter


def example(kind, flag):
    """A value of a type. ``flag`` chooses between the two sides of a bool or an optional value."""
    parts = get_args(kind)
    if get_origin(kind) is tuple:
        return tuple(example(part, flag) for part in parts if part is not ...)
    if get_origin(kind) is Literal:
        return parts[flag]
    if parts:
        return example(parts[0], flag) if flag else None
    if kind in (bool, int, float, str):
        return {bool: flag, int: 3, float: 2.5, str: "x"}[kind]
    types = get_type_hints(kind)
    return kind(**{field.name: example(types[field.name], flag) for field in fields(kind)})


def one_of_each(flag=True):
    kinds = [getattr(events, name) for name in events.__all__]
    kinds = [kind for kind in kinds if isinstance(kind, type) and issubclass(kind, Event)]
    return [example(kind, flag) for kind in kinds if kind is not Event]


@pytest.mark.parametrize("flag", [False, True])
def test_every_event_is_a_frozen_value_that_is_logged_as_one_line_at_its_level(flag, caplog):
    caplog.set_level("DEBUG", logger="gradientmail")
    made = one_of_each(flag)
    for event in made:
        log_events(event)
        for field in fields(event):
            with pytest.raises(FrozenInstanceError):
                setattr(event, field.name, None)
    assert len(made) > 50
    assert [(record.levelno, record.getMessage()) for record in caplog.records] == [
        (event.level, str(event)) for event in made
    ]
    assert [event for event in made if "\n" in str(event) or str(event) == repr(event)] == []
    assert events.LearnerLost.level == logging.WARNING


@pytest.mark.parametrize(
    ("count", "shown"),
    [
        (0, "0 bytes"),
        (1, "1 byte"),
        (1023, "1023 bytes"),
        (1024, "1.0 KiB"),
        (1_234_567, "1.2 MiB"),
        (3 * 2**29, "1.5 GiB"),
        (5 * 2**40, "5120.0 GiB"),
    ],
)
def test_a_small_size_is_never_shown_as_zero(count: int, shown: str) -> None:
    assert shown_bytes(count) == shown


def test_the_same_event_for_many_learners_is_logged_as_one_line(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level("DEBUG", logger="gradientmail")
    learners = [f"spot-{number:04d}" for number in range(1000)]
    told = together(
        [LearnerLeft(learner="a"), *(LearnerLost(learner=learner) for learner in learners)]
    )
    for event in told:
        log_events(event)
    assert [event.learner for event in told] == ["a", *learners]
    assert [record.getMessage() for record in caplog.records] == [
        "a left the run",
        (
            "1,000 nodes stopped sending heartbeats; training continues without them "
            "(spot-0000, spot-0001, spot-0002, ...)"
        ),
    ]
    few = [LearnerLeft(learner=learner) for learner in learners[:5]]
    assert together(few) == few


def test_callbacks_are_called_in_order_even_after_one_raises(
    caplog: pytest.LogCaptureFixture,
) -> None:
    calls: list[tuple[str, Event]] = []

    def bad(event: Event) -> None:
        calls.append(("bad", event))
        raise ValueError("mine")

    emit = EventEmitter(
        (lambda event: calls.append(("first", event)), bad, lambda e: calls.append(("last", e)))
    )
    first = RoundClaimed(round=1, claim=1)
    second = RoundClaimed(round=2, claim=1)
    emit(first)
    emit(second)
    assert calls == [
        (name, event) for event in (first, second) for name in ("first", "bad", "last")
    ]
    assert len(caplog.records) == 2
    assert all("ValueError: mine" in (record.exc_text or "") for record in caplog.records)


@pytest.mark.parametrize(
    "make",
    [
        lambda n: events.ParametersNotFinite(tensors=("w",), round=n, again=True),
        lambda n: events.ParametersOutOfRange(tensors=("w",), round=n),
        lambda n: events.SnapshotRejected(round=n, learner="b", reason="stale", detail=f"at {n}"),
        lambda n: events.StoreUnavailable(operation="get", error=f"'a/{n}'", retry_seconds=n),
        lambda n: events.TaskFailed(task="cleanup", error=f"blobs/{n} is locked", round=n),
    ],
)
def test_repetitions_reach_callbacks_but_do_not_flood_the_log(make, caplog):
    heard = []
    emit = reporting.EventEmitter((events.log_events, heard.append, lambda _: 1 / 0))
    for number in range(100):
        emit(make(number))
    assert (len(heard), len(caplog.records)) == (100, 2 * 7)
    assert caplog.messages[-2] == f"{make(63)} (31 similar lines omitted)"


def test_new_and_rare_warnings_are_always_logged(caplog):
    log = reporting.EventLog(lambda: now)
    for turn in range(3):
        now = turn * reporting.QUIET_SECONDS
        for learner in ("n1", "n2", "n3"):
            log(events.LearnerLost(learner=learner))
    assert len(caplog.records) == 9
