"""Recomputes a commit on any device, and compares the result with the stored one.

The last bits depend on the device and on the order of contributions, so tensors are compared by
the norm of their difference. The global weights (``theta``) must follow exactly from their master
weights or their update, so they are compared byte by byte.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from gradientmail.algorithm.merging.buffers import MeanStep, step_of
from gradientmail.algorithm.merging.rate_factor import LARGEST as LARGEST_GAIN
from gradientmail.algorithm.merging.rate_factor import MEASURED
from gradientmail.arithmetic.chunks import Chunk, each_chunk
from gradientmail.arithmetic.device import Device
from gradientmail.arithmetic.operations import (
    Combination,
    clamp,
    convert,
    squares_of_each,
    sum_of_squares,
)
from gradientmail.arithmetic.stored import Stored, blank
from gradientmail.core.algorithm.merge_rules import Rda, WeightedMean
from gradientmail.core.algorithm.outer import (
    FragmentState,
    OuterStep,
    Transition,
    apply_update,
    write_clamped_update,
)
from gradientmail.core.algorithm.precision import (
    LARGEST,
    largest,
)
from gradientmail.core.exchange.payload import PayloadLayout, sha256_hex
from gradientmail.core.exchange.sealing import Payload, PayloadBuffer
from gradientmail.core.run import Fragment
from gradientmail.core.syncer.aggregation.outer_state import CommittedState
from gradientmail.features.recipes.run import facts_of
from gradientmail.node.records import ExtendedParticipant, ExtendedRound
from gradientmail.node.run import ExtendedRun
from gradientmail.utils.schema import TensorSpec
from gradientmail.verification.reading import memory

ROUNDING_TOLERANCE = 2.0**-21
"""The relative error that is tolerated after a few fp32 operations."""
MERGE_TOLERANCE = 1e-4
"""The relative error that is tolerated after a merge, which may sum in a different order."""
OVERFLOW_FACTOR = 1.0 + 2.0**-23
"""Multiplying by this factor overflows only the two largest fp32 values."""
COSINE_TOLERANCE = 1e-3
"""The absolute error that is tolerated in a record's cosine."""


class Merged(NamedTuple):
    """A round's merged pseudo-gradient. It is ``final`` if all of its nodes were leaving."""

    tensors: Mapping[str, Combination]
    cosine: float | None
    final: bool


class Arithmetic:
    """Recomputes the merge and the outer step of a run's commits, to check the stored results."""

    def __init__(self, run: ExtendedRun, device: Device) -> None:
        """``device`` need not be the one that the commits were made with."""
        self._run = run
        self._device = device
        options = run.algorithm
        lr = max(options.outer_lr, 1.0 if options.momentum_warmup else 0.0)
        gain = LARGEST_GAIN if options.rate_factor == MEASURED else 1.0
        self._longest_step = max(1.0, (1 + options.outer_momentum) * gain * lr)
        """The longest outer step, as a multiple of the round's merged pseudo-gradient."""

    # Recomputing the whole step, if the pseudo-gradients still exist

    def measure(
        self, record: ExtendedRound, part: ExtendedParticipant, delta: Payload
    ) -> str | None:
        """Measure one contribution for ``merged``. Describe what is wrong with it."""
        run = self._run
        fragment = run.fragments[run.schedule.fragment(record.round)]
        delta.squares = squares_of_each(self._device, fragment.delta_in(delta), fragment.specs)
        is_finite = all(map(math.isfinite, delta.squares.values()))
        if not (run.weight(part.tokens, part.steps) > 0 and is_finite):
            return "has no weight or is not finite"
        length = run.length(fragment, delta.squares)
        if part.length is not None and not math.isclose(
            length, part.length, rel_tol=MERGE_TOLERANCE
        ):
            return f"is {length:.6g} long, but the record says {part.length:.6g}"
        return None

    def merged(
        self,
        record: ExtendedRound,
        deltas: Sequence[Payload],
        old: CommittedState | None,
        *,
        final: bool,
    ) -> Merged:
        """The merge of the ``deltas`` that a record lists. Without ``old``, use only its cosine."""
        run = self._run
        tensors: dict[str, Combination] = {}
        fragment = run.fragments[run.schedule.fragment(record.round)]
        merge = run.merge(
            self._device,
            fragment,
            zip(record.participants, deltas, strict=True),
            memory,
            facts_of(record),
            theta=fragment.theta_in(old.theta) if old else {},
        )
        if old is None:  # the cosine is the same under every rule
            merge = replace(merge, rule=WeightedMean())
        products = merge.run(fragment.specs, lambda spec, delta: tensors.update({spec.name: delta}))
        return Merged(tensors, merge.cosine(products), final)

    def step_faults(
        self, record: ExtendedRound, old: CommittedState, new: CommittedState, merged: Merged
    ) -> Iterator[str]:
        """Recompute the outer step from ``old`` and ``merged``, and describe how ``new`` differs.

        A published aggregator moves every buffer from its master. That result is accepted.
        """
        fragment = self._run.fragments[self._run.schedule.fragment(record.round)]
        before = old.tensors(fragment)
        after = new.tensors(fragment)
        update = fragment.update_in(_blank(fragment.update)) if fragment.update else {}
        expected = _blank_state(fragment)
        change = Transition(before, merged.tensors, expected, update, merged.final)

        def recompute(step: OuterStep, spec: TensorSpec) -> str | None:
            step(self._device, spec, change)
            return self._mismatch(spec, before, after, expected, MERGE_TOLERANCE)

        for step, spec in self._steps(fragment, record):
            if spec.count == 1 and isinstance(self._run.algorithm.merge, Rda):
                continue  # published nodes merge these otherwise; ``trace_faults`` checks them
            mismatch = recompute(step, spec)
            if mismatch and isinstance(step, MeanStep):
                from_master = OuterStep(step.lr, step.momentum, step.commit_dtype)
                if recompute(from_master, spec) is None:
                    continue
            if mismatch:
                yield f"{spec.name}: {mismatch} from the outer step on the listed deltas"

    def _steps(
        self, fragment: Fragment, record: ExtendedRound
    ) -> list[tuple[OuterStep, TensorSpec]]:
        trained = self._run.outer_step(facts_of(record), record.momentum)
        return [(step_of(trained, spec, self._run.averaged), spec) for spec in fragment.specs]

    # Old and new state, compared without the pseudo-gradients

    def trace_faults(
        self, record: ExtendedRound, old: CommittedState, new: CommittedState
    ) -> Iterator[str]:
        """Describe how ``new`` contradicts ``old``, without knowing the pseudo-gradients.

        The momentum reveals the merged ``Δ = m' − β·m``, which must lead from the old master
        to the new one. Two cases cannot be checked: a final round, which leaves the momentum
        unchanged, and a tensor that was clamped to fp32's range.
        """
        run = self._run
        fragment = run.fragments[run.schedule.fragment(record.round)]
        before = old.tensors(fragment)
        after = new.tensors(fragment)
        facts = facts_of(record)
        beta = run.momentum(self._device, fragment, facts, before, record.participants)
        if not math.isclose(beta or 0.0, record.momentum or 0.0, rel_tol=MERGE_TOLERANCE):
            yield f"the recorded momentum is {record.momentum!r}, but the lengths give {beta!r}"
        if all(self._has_same_momentum(before, after, spec) for spec in fragment.specs):
            return  # a final round, or one whose pseudo-gradients were zero
        for outer, spec in self._steps(fragment, record):
            new_momentum = after.outer[f"momentum.{spec.name}"]
            old_momentum = before.momentum(spec.name)
            results = (new_momentum, after.master(spec.name))
            if any(map(self._may_be_clamped, results)):
                continue
            delta = [(1.0, new_momentum)]
            if old_momentum is not None:
                delta.append((-outer.momentum, old_momentum))
            plain = OuterStep(outer.lr, outer.momentum, commit_dtype=None)
            as_master = TensorSpec(spec.name, "F32", spec.shape)
            momentum = {f"momentum.{spec.name}": blank(spec.count, memory)}
            expected = FragmentState({spec.name: blank(spec.count, memory)}, momentum)
            change = Transition(before, {spec.name: delta}, expected, {}, final=False)
            plain(self._device, as_master, change)
            mismatch = self._mismatch(spec, before, after, expected, ROUNDING_TOLERANCE)
            if mismatch is not None:
                yield f"{spec.name}: {mismatch} from the step that the momentum implies"

    def _has_same_momentum(
        self, before: FragmentState, after: FragmentState, spec: TensorSpec
    ) -> bool:
        new_momentum = after.outer[f"momentum.{spec.name}"]
        old_momentum = before.momentum(spec.name)
        if old_momentum is None:
            return self._norm(new_momentum) == 0.0
        return self._distance(new_momentum, old_momentum) == 0.0

    def _may_be_clamped(self, x: Stored) -> bool:
        """Whether the F32 tensor ``x`` has a value at fp32's limit, so it may have been clamped."""

        def fits(chunk: Chunk) -> bool:
            return chunk.is_finite(chunk.read(x) * OVERFLOW_FACTOR)

        return not all(each_chunk(self._device, fits, x.size))

    def _mismatch(
        self,
        spec: TensorSpec,
        before: FragmentState,
        after: FragmentState,
        expected: FragmentState,
        rounding: float,
    ) -> str | None:
        """Describe how far momentum or master is from ``expected``; None if within rounding.

        Tensors whose norms overflow are not compared.
        """
        name = spec.name
        new_momentum = after.outer[f"momentum.{name}"]
        expected_momentum = expected.outer[f"momentum.{name}"]
        old_momentum = before.momentum(name)
        momentum_norms = (
            self._norm(new_momentum) + self._norm(expected_momentum) + self._norm(old_momentum)
        )
        master_norms = self._norm(before.master(name)) + self._norm(after.master(name))
        master_tolerance = (
            rounding * self._longest_step * momentum_norms + ROUNDING_TOLERANCE * master_norms
        )
        checks = (
            ("momentum", new_momentum, expected_momentum, rounding * momentum_norms),
            ("master", after.master(name), expected.master(name), master_tolerance),
        )
        for what, found, wanted, allowed in checks:
            distance = self._distance(found, wanted)
            if math.isfinite(allowed) and not distance <= allowed:
                return f"{what} differs by {distance:.3g} (rounding allows {allowed:.3g})"
        return None

    def _norm(self, x: Stored | None) -> float:
        return 0.0 if x is None else math.sqrt(sum_of_squares(self._device, x))

    def _distance(self, x: Stored, y: Stored) -> float:
        def squares(chunk: Chunk) -> float:
            difference = chunk.read(x) - chunk.read(y)
            return chunk.dot(difference, difference)

        return math.sqrt(sum(each_chunk(self._device, squares, x.size)))

    # Payloads that must match byte for byte

    def updated(self, record: ExtendedRound, old: Payload, update: Payload) -> Payload:
        """The parameters that the record's ``update`` makes of ``old``."""
        fragment = self._run.fragments[self._run.schedule.fragment(record.round)]
        buffer = self._updated(fragment, old, update).buffer
        return Payload(record.theta, buffer, fragment.theta.slots)

    def _updated(self, fragment: Fragment, old: Payload, update: Payload) -> PayloadBuffer:
        new = _blank(fragment.theta)
        theta = fragment.theta_in(old)
        out = fragment.theta_in(new)
        apply_update(self._device, fragment.specs, theta, fragment.update_in(update), out)
        return new

    def theta_faults(
        self,
        fragment: Fragment,
        old: CommittedState | None,
        new: CommittedState,
        update: Payload | None,
        digest: str,
    ) -> Iterator[str]:
        """Describe where the new theta differs from what it must be.

        Without an ``update``, it must be the rounded master. With one, it must be the old theta
        plus the update. ``digest`` is the record's ``theta_digest``.
        """
        if update is None:
            expected = _blank(fragment.theta)
            outer = new.tensors(fragment)
            for name, tensor in fragment.theta_in(expected).items():
                convert(self._device, outer.master(name), tensor)
        elif old is not None:
            expected = self._updated(fragment, old.theta, update)
            yield from self._update_faults(fragment, old, new, update)
        else:  # without the old theta, only the digest can be checked
            if sha256_hex(new.theta.buffer) != digest:
                yield "the recorded digest does not match theta"
            return
        found = fragment.theta_in(new.theta)
        for name, tensor in fragment.theta_in(expected).items():  # clamp as the aggregator has
            if not math.isfinite(self._norm(tensor)) and math.isfinite(self._norm(found[name])):
                clamp(self._device, tensor, LARGEST[tensor.dtype])
        if update is not None and sha256_hex(expected.buffer) != digest:
            yield "the update does not lead to the theta whose digest is recorded"
        for name in fragment.theta.slots:
            if new.theta.data(name) != expected.data(name):
                yield f"{name}: theta is not what {'the update' if update else 'its master'} gives"

    def _update_faults(
        self, fragment: Fragment, old: CommittedState, new: CommittedState, update: Payload
    ) -> Iterator[str]:
        """Describe where ``update`` differs from ``new master − old theta``.

        That difference is rounded once, and may be clamped.
        """
        assert fragment.update is not None  # noqa: S101
        before = fragment.theta_in(old.theta)
        after = new.tensors(fragment)
        expected = fragment.update_in(_blank(fragment.update))
        for name, found in fragment.update_in(update).items():
            for limit in (LARGEST["F32"], largest(found.dtype)):
                master = after.master(name)
                write_clamped_update(self._device, master, before[name], expected[name], limit)
                if found == expected[name]:
                    break
            else:
                yield f"{name}: the update does not lead to the master"


def _blank(layout: PayloadLayout) -> PayloadBuffer:
    return PayloadBuffer(layout.blank(memory), layout)


def _blank_state(fragment: Fragment) -> FragmentState:
    theta = fragment.theta_in(_blank(fragment.theta))
    return FragmentState(theta, fragment.outer_in(_blank(fragment.outer)))
