"""A rank that waits for a busy one does not blame the script."""

import pytest

from gradientmail.ranks.rendezvous import turns


def wait_in_vain():
    with pytest.raises(TimeoutError) as caught:
        list(turns(1, 40, lambda: "rank 0 to join"))
    return str(caught.value)


def test_the_hint_and_the_timeout_name_a_busy_rank(caplog):
    assert "If a rank needs that long for its own work, raise the timeout" in wait_in_vain()
    (hint,) = caplog.messages
    assert "rank 0 to join. That is normal while a rank loads, evaluates or saves" in hint


def test_a_wait_during_an_error_is_not_called_normal(caplog):
    try:
        int("x")
    except ValueError:
        wait_in_vain()
    (hint,) = caplog.messages
    assert "rank 0 to join. The call was made while handling ValueError" in hint
