"""``verify`` of a run whose history is long, or damaged where nobody needs it."""

import asyncio

from tests.verification.long_runs import long_run

from gradientmail.backend import NumpyBackend
from gradientmail.commands.verify import as_text
from gradientmail.exchange import layout
from gradientmail.verification import verify
from gradientmail.verification.reading import FrozenMailbox


class SweptMeanwhile(FrozenMailbox):
    """Loses the payloads of its commits when the oldest record is read."""

    swept = False

    async def get(self, key):
        self.swept |= key == layout.round_key(0)
        is_gone = self.swept and key.startswith("blobs/rounds/")
        return None if is_gone else await super().get(key)


def test_commits_are_checked_before_a_live_run_can_sweep_them():
    objects = long_run(200)
    quiet = asyncio.run(verify(objects, backend=NumpyBackend()))
    assert quiet.consistent == 2
    assert asyncio.run(verify(SweptMeanwhile(objects), backend=NumpyBackend())) == quiet


def test_a_missing_payload_does_not_count_as_read():
    objects = long_run(0)
    whole = asyncio.run(verify(objects)).payloads
    del objects[max(key for key in objects if key.startswith("blobs/rounds/"))]
    assert asyncio.run(verify(objects)).payloads == whole - 1


def test_a_damaged_old_record_is_no_reason_to_roll_back():
    objects = long_run(40) | {layout.round_key(10): b""}
    text = as_text("run", "none", asyncio.run(verify(objects)))
    assert "an older record is not needed: do nothing" in text
    assert "roll the run back" not in text
    assert "from the previous commit" not in text
