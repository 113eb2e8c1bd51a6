"""Compares the hyperparameters of the nodes that train together, and warns if they differ.

A node stores its settings under their digest, and names that digest in its snapshots. The rounds'
records thus say with which settings each node takes part, and only a new digest costs a request.
"""

import hashlib
import itertools
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from typing import Annotated

from gradientmail.errors import ProtocolError
from gradientmail.events import SettingsDiffer
from gradientmail.events.texts import one_line
from gradientmail.exchange import layout
from gradientmail.exchange.fields import (
    annotated,
    any_text,
    canonical,
    integer,
    pair,
    parse,
    sequence,
)
from gradientmail.exchange.records import Participant, RoundRecord
from gradientmail.mailbox.base import Mailbox, Unreadable, get_at_most
from gradientmail.mailbox.retrying import optional_reads
from gradientmail.node.learner.shared_state import SharedState
from gradientmail.node.syncer.context import Context
from gradientmail.session.job.description import Job
from gradientmail.session.job.plan import JobPlan
from gradientmail.utils.clock import wait_any

OWN_PREFIXES = ("data", "hparams.")
OWN_SUFFIXES = ("accumulation_steps", "loss_scale_factor")
"""A node may have settings of its own with these names. A restart of it may not change them."""
UNSCALED = ("loop.epochs",)
"""Besides the model's settings, these do not depend on the batch size."""
MOST_BYTES = 2**20
MOST_KINDS = 16
"""At most this many different settings are read and compared."""
MEASURED_STEPS = 3
"""After this many steps, a loop knows how many batches it accumulates."""


@dataclass(frozen=True, slots=True)
class NodeSettings:
    """The hyperparameters that a node stores in the mailbox for other nodes to compare.

    All nodes should have the same values, except where different batch sizes explain a difference.
    """

    values: Annotated[tuple[tuple[str, str], ...], sequence(pair(any_text, any_text))]
    batching: Annotated[tuple[int, ...], sequence(integer(1), 3)]
    """The batch size of a rank, the accumulation steps and the ranks."""


type SettingsCache = dict[str, NodeSettings | None]
"""The settings that were read, by digest; None if they are unreadable."""


def settings_of(job: Job, plan: JobPlan, ranks: int) -> NodeSettings:
    """Select what the other nodes compare of ``job``."""
    values = job.settings | job.compared
    if plan.count == "trainer" and job.steps:
        values["schedule.steps"] = str(job.steps)
    own = OWN_PREFIXES if plan.is_comparable else (*OWN_PREFIXES, "scheduler.")
    shared = (
        (name, value)
        for name, value in values.items()
        if not name.startswith(own) and not name.endswith(OWN_SUFFIXES)
    )
    batching = job.batching if len(job.batching) == 3 else [plan.step_samples // ranks, 1, ranks]
    return NodeSettings(tuple(shared), tuple(max(number, 1) for number in batching))


async def find_differences(
    mailbox: Mailbox,
    records: Iterable[RoundRecord],
    nodes: Iterable[str],
    cache: SettingsCache,
    *,
    first: str = "",
) -> list[SettingsDiffer]:
    """Compare those ``nodes`` that are in ``records``, each as of its last one.

    One node stands for all with the same settings. If it can, that is the node ``first``.
    """
    newest = {part.learner: part for record in records for part in record.participants}
    kinds: dict[tuple[str, int], str] = {}
    for name in sorted(newest.keys() & set(nodes), key=lambda name: (name != first, name)):
        part = newest[name]
        is_measured = part.counter is None or part.local_step >= MEASURED_STEPS
        if part.settings and is_measured and len(kinds) < MOST_KINDS:
            kinds.setdefault((part.settings, _accumulation(part)), name)
    if len({digest for digest, _ in kinds}) < 2:
        return []

    jobs: dict[str, Job] = {}
    for (digest, accumulation), name in kinds.items():
        if digest not in cache:
            cache[digest] = await _read(mailbox, digest)
        if (found := cache[digest]) is not None:
            jobs[name] = Job(dict(found.values), batching=[*found.batching, accumulation])
    differences: dict[object, SettingsDiffer] = {}
    for name, other in itertools.combinations(jobs, 2):
        if settings := _differing(jobs[name], jobs[other]):
            event = SettingsDiffer(learner=name, other=other, settings=settings)
            differences.setdefault(settings, event)
    return list(differences.values())


def _accumulation(part: Participant) -> int:
    """The batches in a step that a loop has measured. A trainer states them in its settings."""
    return part.loop.accumulation if part.loop else 1


def _differing(job: Job, other: Job) -> tuple[tuple[str, str, str], ...]:
    """Return each setting that differs, with both values. Groups often repeat their optimizer's."""
    unscaled = job.unscaled(other)
    found: dict[tuple[str, str, str], tuple[str, str, str]] = {}
    for name, value in job.settings.items():
        other_value = other.settings.get(name, value)
        if value != other_value and (name in unscaled or name in UNSCALED):
            setting = (one_line(name), one_line(value), one_line(other_value))
            kind = name.rpartition(".")[2].removeprefix("initial_")
            found.setdefault((kind, value, other_value), setting)
    return tuple(found.values())


async def _read(mailbox: Mailbox, digest: str) -> NodeSettings | None:
    with suppress(ProtocolError, Unreadable), optional_reads():
        data = await get_at_most(mailbox, layout.settings_key(digest), MOST_BYTES)
        return annotated(NodeSettings)(parse(data or b"", "settings", MOST_BYTES), "settings")
    return None


async def compare_while_training(
    context: Context, shared_state: SharedState, settings: NodeSettings
) -> None:
    """Store this node's settings, and warn of each node that trains with others, until cancelled.

    Runs on the background thread. If the store refuses a request, it ends without a warning.
    """
    poller = context.poller
    mailbox = context.exchange.mailbox
    data = canonical(settings)
    digest = hashlib.sha256(data).hexdigest()[:12]
    cache: SettingsCache = {digest: settings}
    # The rounds in flight may still hold the last snapshots of a process that was killed.
    first_round = poller.next_round + context.run.algorithm.in_flight if poller.next_round else 0
    compared_round = first_round
    known: list[SettingsDiffer] = []
    with suppress(Exception):
        await mailbox.put_if_absent(layout.settings_key(digest), data)
        shared_state.settings = digest
        while True:
            while poller.next_round <= compared_round:
                await wait_any(poller.changed.next)
            compared_round = poller.next_round
            records = [
                each for each in poller.commit_log.history.values() if each.round >= first_round
            ]
            found = await find_differences(
                mailbox, records, poller.roster.present, cache, first=context.learner
            )
            shared_state.settings_differ = bool(found)
            for event in found:
                if event.learner == context.learner and event not in known:
                    context.emit(event)
            known = found
