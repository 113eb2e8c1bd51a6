"""``UpdateRule``: turns a round's contributions and a fragment's last version into its next one.

The formulas are in ``algorithm/merge.py`` and ``algorithm/outer.py``.
"""

# ruff: noqa: ARG002 - the defaults ignore what features need

from collections.abc import Mapping, Sequence

from gradientmail.arithmetic.operations import Combination
from gradientmail.core.algorithm.merge import Merge
from gradientmail.core.algorithm.outer import FragmentState, OuterStep, Transition
from gradientmail.core.algorithm.tensor_deltas import Delta
from gradientmail.core.exchange.records import Fields, Participant
from gradientmail.core.exchange.sealing import PayloadBuffer
from gradientmail.core.syncer.aggregation.collector import Collector
from gradientmail.core.syncer.aggregation.outer_state import CommittedState
from gradientmail.core.syncer.commits import ComputedStep
from gradientmail.core.syncer.context import Context
from gradientmail.utils.schema import TensorSpec


class UpdateRule:
    """One round's arithmetic: weights of ``tokens² / steps``, the run's merge, and a Nesterov step.

    The methods are called in the order in which they stand here.
    """

    def __init__(self, collector: Collector) -> None:
        self.collector = collector
        self.context = collector.context

    async def weigh(self, participants: Sequence[Participant]) -> Sequence[Participant]:
        """Return the contributions, with the weights that the merge uses and the record lists."""
        return participants

    def read_history(self) -> None:
        """Read earlier records now, on the event loop: the later methods run on worker threads."""

    def merge(self, old: FragmentState) -> Merge:
        """Return the merge of the round's deltas, which start from ``old``."""
        context = self.context
        deltas: list[Delta] = []
        for part in self.collector.participants:
            payload = self.collector.payloads[part.learner]
            tensors = self.collector.fragment.delta_in(payload)
            deltas.append(Delta(tensors, payload.squares or {}, part.weight))
        return Merge(context.run.algorithm.merge, deltas, context.device, context.memory.take)

    def outer_step(self, spec: TensorSpec, change: Transition) -> OuterStep:
        """Return the step that is about to apply one tensor's merged delta."""
        options = self.context.run.algorithm
        return OuterStep(options.outer_lr, options.outer_momentum, options.commit_dtype)

    def fields(self, products: Mapping[str, float]) -> Fields:
        """Return further fields for the record, given the result of ``Merge.run``."""
        return {}


def compute(collector: Collector, rule: UpdateRule, state: CommittedState) -> ComputedStep:
    """Merge each tensor's deltas and apply the outer step. Runs on a worker thread.

    The results are written directly into the buffers of the new payloads.
    """
    context = collector.context
    fragment = collector.fragment
    payloads = _buffers(context, collector, state)
    old = state.tensors(fragment)
    new = FragmentState(fragment.theta_in(payloads["theta"]), fragment.outer_in(payloads["outer"]))
    update = fragment.update_in(payloads["update"]) if fragment.update else {}
    final = collector.all_final
    clamped = list[str]()

    def move(spec: TensorSpec, delta: Combination) -> None:
        change = Transition(old, {spec.name: delta}, new, update, final)
        take_step = rule.outer_step(spec, change)
        if not take_step(context.device, spec, change):
            clamped.append(spec.name)

    # The outer step reads each chunk of a merged delta before it writes that of the parameter.
    spare = {name: tensor for name, tensor in new.theta.items() if tensor.dtype == "F32"}
    merge = rule.merge(old)
    products = merge.run(fragment.specs, move, spare)
    has_lost_momentum = state.version > 0 and state.outer is None
    fields = {"without_momentum": has_lost_momentum, **rule.fields(products)}
    return ComputedStep(payloads, tuple(sorted(clamped)), merge.cosine(products), fields)


def _buffers(
    context: Context, collector: Collector, state: CommittedState
) -> dict[str, PayloadBuffer]:
    """Allocate the new payloads. The outer state reuses its old buffer if that is not shared."""
    fragment = collector.fragment
    old = state.outer
    reused = {"outer": state.spare}
    if old and old.is_exclusive and old.slots == fragment.outer.slots and not collector.all_final:
        context.payloads.forget(old)
        reused["outer"] = old.buffer
    layouts = {"outer": fragment.outer, "theta": fragment.theta, "update": fragment.update}
    return {
        name: PayloadBuffer(
            reused.get(name) or payload_layout.blank(context.memory.take), payload_layout
        )
        for name, payload_layout in layouts.items()
        if payload_layout is not None
    }
