"""Reads the states, the trainers' checkpoints and the pickles of earlier releases."""

from collections.abc import Callable, Collection, Mapping
from typing import Any


def session_state(state: Mapping[str, Any], seed: int) -> Mapping[str, Any]:
    """Translate a result of ``Session.state_dict``. Up to 0.2.0 it has no ``seed``.

    Up to 0.10.0 it has no ``trail``. The run has counted its samples, and gives its data out again.
    """
    return {"seed": seed, "trail": [], **state}


def trained_entries(stored: Collection[str] | None, entries: Collection[str]) -> Collection[str]:
    """Return the ``entries`` of a model that training has changed. 0.7.0 has restored all."""
    return entries if stored is None else stored


def lightning_notes(notes: dict[str, Any], origin_key: str) -> dict[str, Any]:
    """Translate the notes beside Lightning's checkpoints. 0.7.0 has only the callbacks' states."""
    return notes if origin_key in notes else {"callbacks": notes}


def pickled_callback(state: dict[str, Any], make_options: Callable[..., object]) -> dict[str, Any]:
    """Translate the attributes of a trainer's callback. Up to 0.7.0 it has a ``Membership``."""
    if "_arguments" in state:
        return state
    old = vars(state["_member"])
    options = make_options(
        mailbox=old["_mailbox"],
        count=old.get("_count", old["_counter"]),
        is_planned=old.get("_is_planned", False),
        session=old["_options"],
        deal=state.get("_deal", True),
    )
    return state | {"_arguments": options, "_member": None}


def pickled_ssh_mailbox(state: tuple[Any, ...], limit: int) -> tuple[Any, ...]:
    """Translate the state of an ``SshMailbox``. That of 0.7.0 lacks the limit on connections."""
    return (*state, limit)[:3]
