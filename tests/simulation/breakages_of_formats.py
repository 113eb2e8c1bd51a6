"""The same for what the exchange does with formats: quantized, 16-bit, compressed, averaged."""

from dataclasses import replace
from typing import Any

import pytest
from tests.simulation.breakages import FAST, TWO, Breakage, scenario
from tests.simulator.scenarios import Fault, Formats

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.arithmetic.device import Device
from gradientmail.arithmetic.operations import add, convert, subtract
from gradientmail.arithmetic.stored import Stored
from gradientmail.core.algorithm.outer import FragmentState, OuterStep
from gradientmail.core.exchange.payload import sha256_hex
from gradientmail.core.exchange.payload_cache import PayloadCache
from gradientmail.core.exchange.sealing import Payload, Sealed
from gradientmail.core.syncer import deltas, versions
from gradientmail.core.syncer.aggregation import collector, update_rule
from gradientmail.features.recipes import rule
from gradientmail.node.joiner import JobJoiner
from gradientmail.verification import arithmetic
from gradientmail.verification.reading import memory


def rounds_a_delta_twice(monkeypatch: pytest.MonkeyPatch) -> None:
    def twice(device: Device, left: Stored, right: Stored, out: Stored) -> bool:
        way = Stored("F8_E4M3", out.size, memory(out.size), memory(4))
        return subtract(device, left, right, way) and convert(device, way, out)

    monkeypatch.setattr(deltas, "subtract", twice)


def doubles_a_scale(monkeypatch: pytest.MonkeyPatch) -> None:
    def doubled(device: Device, left: Stored, right: Stored, out: Stored) -> bool:
        is_finite = subtract(device, left, right, out)
        out.scale[0] += out.scale[0] not in (127, 254)
        return is_finite

    monkeypatch.setattr(deltas, "subtract", doubled)


def _swaps(monkeypatch: pytest.MonkeyPatch, pairs: Any) -> None:
    """The closer reads the second entry of each pair of ``pairs(names)`` for the first."""
    original = collector.Collector._hold

    async def hold(self: collector.Collector, record: Any) -> Any:
        if (verdict := await original(self, record)) is None:
            payload = self.payloads[record.learner]
            names = [spec.name for spec in self.fragment.specs]
            slots = {a: payload.slots[b] for a, b in pairs(names) if b in payload.slots}
            self.payloads[record.learner] = replace(payload, slots={**payload.slots, **slots})
        return verdict

    monkeypatch.setattr(collector.Collector, "_hold", hold)


def decodes_with_the_scale_of_another(monkeypatch: pytest.MonkeyPatch) -> None:
    def scales(names: list[str]) -> Any:
        return ((f"{a}.scale", f"{b}.scale") for a, b in zip(names, names[::-1], strict=True))

    _swaps(monkeypatch, scales)


def forgets_the_update(monkeypatch: pytest.MonkeyPatch) -> None:
    """Theta stays where it is, and the update says so."""
    original = OuterStep.__call__

    def step(self: OuterStep, device: Device, spec: Any, change: Any) -> bool:
        original(self, device, spec, change)
        old = change.old.theta[spec.name]
        subtract(device, old, old, change.update[spec.name])
        return add(device, old, change.update[spec.name], change.new.theta[spec.name])

    monkeypatch.setattr(OuterStep, "__call__", step)


def publishes_the_master(monkeypatch: pytest.MonkeyPatch) -> None:
    """Instead of what the update leads to."""
    original = OuterStep.__call__

    def step(self: OuterStep, device: Device, spec: Any, change: Any) -> bool:
        original(self, device, spec, change)
        return convert(device, change.new.master(spec.name), change.new.theta[spec.name])

    monkeypatch.setattr(OuterStep, "__call__", step)


def keeps_nothing_that_rounding_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    """Theta becomes the master, in the verification's outer step, too."""
    original = OuterStep.__call__

    def step(self: OuterStep, device: Device, spec: Any, change: Any) -> Any:
        held = original(self, device, spec, change)
        convert(device, change.new.theta[spec.name], change.new.master(spec.name))
        return held

    monkeypatch.setattr(OuterStep, "__call__", step)


def steps_from_theta(monkeypatch: pytest.MonkeyPatch) -> None:
    """Instead of the master."""
    original = update_rule.Transition

    def transition(old: FragmentState, *rest: Any) -> Any:
        outer = {n: x for n, x in old.outer.items() if not n.startswith("master.")}
        return original(FragmentState(old.theta, outer), *rest)

    monkeypatch.setattr(update_rule, "Transition", transition)


def rounds_theta_twice(monkeypatch: pytest.MonkeyPatch) -> None:
    original = OuterStep.__call__

    def step(self: OuterStep, device: Device, spec: Any, change: Any) -> Any:
        held = original(self, device, spec, change)
        short = Stored("F16", spec.count, memory(2 * spec.count))
        convert(device, change.new.master(spec.name), short)
        convert(device, short, change.new.theta[spec.name])
        return held

    monkeypatch.setattr(OuterStep, "__call__", step)


def rebuilds_on_any_version(monkeypatch: pytest.MonkeyPatch) -> None:
    async def rebuilt(self: versions.Versions, record: Any) -> Payload | None:
        fragment = self._run.fragments[record.fragment]
        update = await self._commit_reader.payloads.fetch(record.update.payload, fragment.update)
        if update is None:
            return None
        buffer = self._commit_reader._sum(fragment, self.held(fragment.index), update)
        return self._commit_reader.payloads.hold(record.theta, buffer, fragment.theta)

    monkeypatch.setattr(versions.Versions, "_rebuilt", rebuilt)


def names_the_digest_of_what_is_stored(monkeypatch: pytest.MonkeyPatch) -> None:
    async def digest(self: PayloadCache, payload: Payload) -> str:
        del self
        return payload.ref.sha256

    monkeypatch.setattr(PayloadCache, "plain_sha256", digest)


def hashes_before_it_compresses(monkeypatch: pytest.MonkeyPatch) -> None:
    original = PayloadCache._seal

    def seal(self: PayloadCache, sealing: Any, key_of: Any, *rest: Any) -> Sealed:
        sealed = original(self, sealing, key_of, *rest)
        digest = sha256_hex(sealed.buffer)
        key = key_of(digest, sealed.ref.blob.ext)
        return Sealed(
            replace(sealed.ref, key=key, sha256=digest),
            sealed.buffer,
            sealed.stored,
            sealed.layout,
        )

    monkeypatch.setattr(PayloadCache, "_seal", seal)


def swaps_two_buffers(monkeypatch: pytest.MonkeyPatch) -> None:
    _swaps(monkeypatch, lambda _: [("d.mean", "d.variance"), ("d.variance", "d.mean")])


def gives_buffers_momentum(monkeypatch: pytest.MonkeyPatch) -> None:
    """In the verification's outer step, too."""
    for module in (rule, arithmetic):
        monkeypatch.setattr(module, "step_of", lambda trained, *_: trained)


def creates_a_run_without_buffers(monkeypatch: pytest.MonkeyPatch) -> None:
    original = JobJoiner._create

    async def create(self: JobJoiner, draft: Any) -> Any:
        return await original(self, replace(draft, averaged=frozenset()))

    monkeypatch.setattr(JobJoiner, "_create", create)


F4 = replace(TWO, delta_dtype="F4", commit_dtype="F4")
E4M3 = replace(FAST, delta_dtype="F8_E4M3", commit_dtype="F8_E4M3")
WHOLE = DiLoCo(sync_every=3, fragments=1, in_flight=1, quorum_size=2)

QUANTIZED = scenario(F4)
BYTES = scenario(E4M3, formats=Formats(compressed=(True, False)))
BRAIN = scenario(TWO, formats=Formats(parameters=("BF16",)))
HALF = scenario(replace(TWO, commit_dtype="BF16"), formats=Formats(parameters=("F16",)))
AVERAGED = scenario(WHOLE, formats=Formats(buffers=True))
MISSED = scenario(replace(FAST, commit_dtype="F4"), 2, Fault(40.0, "pause", 1, 80.0), seconds=150.0)
PACKED = scenario(replace(TWO, commit_dtype="F4"), formats=Formats(compressed=(True,)))


FORMAT_BREAKAGES = [
    Breakage("rounds a delta twice", rounds_a_delta_twice, "deltas", QUANTIZED),
    Breakage("doubles a scale", doubles_a_scale, "deltas", QUANTIZED),
    Breakage("takes another scale", decodes_with_the_scale_of_another, "commits", QUANTIZED),
    Breakage("forgets the update", forgets_the_update, "theta", QUANTIZED),
    Breakage("publishes the master", publishes_the_master, "theta", BYTES),
    Breakage("forgets what rounding lost", keeps_nothing_that_rounding_lost, "commits", QUANTIZED),
    Breakage("steps from theta", steps_from_theta, "commits", BYTES),
    Breakage("steps from 16 bits", steps_from_theta, "commits", BRAIN),
    Breakage("rounds 16 bits twice", rounds_theta_twice, "theta", BRAIN),
    Breakage("forgets an update of 16 bits", forgets_the_update, "theta", HALF),
    Breakage("rebuilds on any version", rebuilds_on_any_version, "anchors", MISSED),
    Breakage("digest of stored bytes", names_the_digest_of_what_is_stored, "theta", PACKED),
    Breakage("hashes before it compresses", hashes_before_it_compresses, "payloads", PACKED),
    Breakage("swaps two buffers", swaps_two_buffers, "commits", AVERAGED),
    Breakage("gives buffers momentum", gives_buffers_momentum, "buffers", AVERAGED),
    Breakage("creates without buffers", creates_a_run_without_buffers, "manifest", AVERAGED),
]
