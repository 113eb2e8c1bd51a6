"""After a violation, ``verify`` reads again only the objects that the violation depends on."""

import asyncio
from collections import Counter

import pytest
from tests.recordings import GOLDEN
from tests.simulator.virtual_time import run_virtual
from tests.verification.long_runs import short_run

from gradientmail.backend import NumpyBackend
from gradientmail.commands.verify import check
from gradientmail.mailbox.wrapped import WrappedMailbox
from gradientmail.verification import verify
from gradientmail.verification.reading import FrozenMailbox

RECORDED = GOLDEN / "f32-default"
PAUSE = 10.0


class Changing(WrappedMailbox):
    """Gains the objects in ``late`` during the pause. Counts the reads after the pause."""

    def __init__(self, objects, late):
        super().__init__(FrozenMailbox(objects))
        self.objects = objects
        self.late = late
        self.again = Counter()

    async def around(self, call, act):
        if asyncio.get_running_loop().time() >= PAUSE:
            self.objects.update(self.late)
            self.again.update(call.keys if call.operation == "get" else ())
        return await act()


def checked(objects, late=()):
    box = Changing(objects, late)
    return run_virtual(lambda: check(box, NumpyBackend(), pause=PAUSE)), box.again


@pytest.fixture(params=["swept", "never swept"])
def run(request):
    """A run's objects, and whether it was swept."""
    if request.param == "swept":
        return dict(short_run()), True
    files = [path for path in RECORDED.rglob("*") if path.is_file()]
    return {path.relative_to(RECORDED).as_posix(): path.read_bytes() for path in files}, False


def last(objects, prefix):
    return max(key for key in objects if key.startswith(prefix))


@pytest.mark.parametrize("is_deleted", [True, False])
@pytest.mark.parametrize("prefix", ["manifest", "rounds/0000000001", "blobs/init", "blobs/rounds"])
@pytest.mark.one_case
def test_damage_is_confirmed_without_reading_the_rest_again(run, prefix, is_deleted):
    objects, swept = run
    key = last(objects, prefix)
    objects[key] = b"damaged"
    if is_deleted:
        del objects[key]
    report, again = checked(objects)
    assert report == asyncio.run(verify(objects, backend=NumpyBackend(), swept=swept))
    assert [violation.key for violation in report.violations] == [key]
    assert {read_key for read_key in again if read_key.startswith("blobs/")} <= {key}
    records = {
        read_key for read_key in again if read_key.startswith("rounds/") and read_key in objects
    }
    assert records <= {key, last(objects, "rounds/")}


@pytest.mark.parametrize("run", ["never swept"], indirect=True)
def test_a_damaged_delta_is_confirmed_whichever_learner_wrote_it(run):
    objects, _ = run
    keys = [key for key in objects if key.startswith("blobs/snapshots/0000000002")]
    assert len(keys) > 1
    for key in keys:
        report, again = checked(objects | {key: b"damaged"})
        assert [violation.key for violation in report.violations] == [key]
        assert [read_key for read_key in again if read_key.startswith("blobs/")] == [key]


@pytest.mark.parametrize("prefix", ["rounds/0000000001", "blobs/init", "blobs/rounds"])
def test_an_object_that_appears_in_the_pause_is_no_violation(run, prefix):
    objects, _ = run
    key = last(objects, prefix)
    assert checked(objects, {key: objects.pop(key)})[0].violations == ()


def test_a_run_whose_manifest_appears_in_the_pause_is_checked_whole(run):
    objects, _ = run
    whole, _ = checked(objects)
    assert checked(objects, {"manifest.json": objects.pop("manifest.json")})[0] == whole
