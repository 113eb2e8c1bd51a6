"""No payload is copied between snapshot and load, as memory addresses show.

Freed addresses are reused, so the tests keep every buffer that they compare.
"""

import asyncio
from collections.abc import Awaitable, Buffer, Callable, Coroutine, Mapping
from typing import Any, override

import numpy as np
import pytest
from tests.core.syncer.worlds import World, train_until
from tests.simulator.virtual_time import run_virtual
from tests.simulator.world import SimulatedNode

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.arithmetic.chunks import Chunk
from gradientmail.arithmetic.stored import Stored
from gradientmail.core.algorithm.outer import OuterStep, Transition
from gradientmail.core.exchange import layout
from gradientmail.core.learner.shared_state import Outgoing
from gradientmail.core.syncer import publisher
from gradientmail.core.syncer.deltas import DeltaPayload
from gradientmail.mailbox.base import Mailbox
from gradientmail.mailbox.wrapped import Call, WrappedMailbox

ROUNDS = 6


def place(memory: Buffer) -> range:
    """The memory addresses of a buffer's bytes."""
    found = np.frombuffer(memory, np.uint8)
    return range(found.ctypes.data, found.ctypes.data + found.nbytes)


def lie_in(arrays: Mapping[str, Any], memory: range) -> bool:
    """Whether all the arrays lie within those addresses."""
    views = [np.asarray(x.data if isinstance(x, Stored) else x) for x in arrays.values()]
    ends = [(x.ctypes.data, x.ctypes.data + x.nbytes) for x in views]
    return all(memory.start <= start < stop <= memory.stop for start, stop in ends)


class Places(WrappedMailbox):
    """Where the objects lie that the store is given and gives, by key; those it gives, for good."""

    def __init__(self, inner: Mailbox) -> None:
        super().__init__(inner)
        self.put: dict[str, range] = {}
        self.got: dict[str, range] = {}
        self._given: list[memoryview] = []

    @override
    def put_if_absent(self, key: str, data: Buffer, /) -> Coroutine[Any, Any, bool]:
        self.put[key] = place(data)
        return super().put_if_absent(key, data)

    @override
    async def around(self, call: Call, act: Callable[[], Awaitable[Any]]) -> Any:
        result = await act()
        if call.operation != "get" or not result:
            return result
        self._given.append(memoryview(bytearray(result)).toreadonly())
        self.got[call.key] = place(self._given[-1])
        return self._given[-1]


def train(world: World, see: Callable[[SimulatedNode], object] = id) -> tuple[Places, Places]:
    """The buffers that a closer and a follower have stored and fetched.

    ``see`` is shown each of them after every step.
    """

    async def step_on(node: SimulatedNode) -> None:
        while world.archive.rounds() < ROUNDS:
            await node.train(1)
            see(node)

    async def main() -> None:
        await closer.join()
        await train_until(closer, lambda: world.archive.rounds() > 0)
        await other.join()
        await asyncio.gather(step_on(closer), step_on(other))
        await closer.kill()
        await other.kill()

    closer = world.node("closer", wrap=Places)
    other = world.node("other", wrap=Places)
    run_virtual(main)
    assert isinstance(closer.mailbox, Places)
    assert isinstance(other.mailbox, Places)
    return closer.mailbox, other.mailbox


@pytest.mark.parametrize("mixing", [0.0, 0.25])
@pytest.mark.parametrize("dtype", [None, "BF16", "F4"])
@pytest.mark.one_case
def test_payloads_are_uploaded_without_a_copy(
    monkeypatch: pytest.MonkeyPatch, dtype: str | None, mixing: float
) -> None:
    """A delta where it was encoded; a commit where the outer step wrote it.

    With ``mixing`` steps are not carried over, and a delta lies where the snapshot was taken.
    """
    deltas = list[DeltaPayload]()
    written = list[Mapping[str, Any]]()
    over = list[bool]()
    make = publisher.make_delta
    move = OuterStep.__call__

    def make_delta(node, outgoing: Outgoing, **how: Any) -> DeltaPayload:
        deltas.append(make(node, outgoing, **how))
        over.append(lie_in(outgoing.copy.arrays, place(deltas[-1].buffer)))
        return deltas[-1]

    def moves(self: OuterStep, device: Any, spec: Any, change: Transition):
        written.extend((change.new.theta, change.new.outer, change.update))
        return move(self, device, spec, change)

    monkeypatch.setattr(publisher, "make_delta", make_delta)
    monkeypatch.setattr(OuterStep, "__call__", moves)
    algorithm = DiLoCo(
        sync_every=8, fragments=2, delta_dtype=dtype, commit_dtype=dtype, mixing=mixing
    )
    closer, other = train(World(algorithm))
    snapshots = [*payloads(closer.put, "snapshot"), *payloads(other.put, "snapshot")]
    commits = payloads(closer.put, "round")
    assert len(snapshots) >= 2 * (ROUNDS - 1)
    assert len(commits) >= ROUNDS * (2 if dtype is None else 3)
    made = [place(delta.buffer) for delta in deltas]
    assert [stored for stored in snapshots if stored not in made] == []
    assert set(over) == {dtype is None and mixing > 0.0}
    kinds = [arrays for arrays in written if arrays]
    assert [
        commit for commit in commits if not any(lie_in(arrays, commit) for arrays in kinds)
    ] == []


def payloads(found: Mapping[str, range], kind: str) -> list[range]:
    """The addresses of the payloads of one kind."""
    blobs = ((layout.parse_blob_key(key), where) for key, where in found.items())
    return [where for blob, where in blobs if blob is not None and blob.kind == kind]


def test_downloaded_payloads_are_merged_and_held_without_a_copy(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Contributions stay in the downloaded buffers, and so do the anchors' parameters."""
    merged = list[Mapping[str, Any]]()
    held = dict[str, Mapping[str, Any]]()
    read = Chunk.read

    def reads(*args: Any) -> Any:
        merged.append({"": read(*args)})
        return merged[-1][""]

    def see(node: SimulatedNode) -> None:
        if node.settings.learner == "other":
            held.update(
                (anchor.payload.ref.key, anchor.arrays) for anchor in node.shared_state.anchors
            )

    monkeypatch.setattr(Chunk, "read", reads)
    closer, other = train(World(DiLoCo(sync_every=8, fragments=2)), see)
    contributions = payloads(closer.got, "snapshot")
    assert len(contributions) >= ROUNDS - 2
    assert all(any(lie_in(arrays, given) for arrays in merged) for given in contributions)
    assert len(held) >= ROUNDS - 2
    assert [key for key, arrays in held.items() if not lie_in(arrays, other.got[key])] == []
