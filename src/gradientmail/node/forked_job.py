"""Turns what ``gradientmail fork --new-job`` has left in a mailbox into a run.

That command stores the initial weights and a draft of the manifest. A manifest never changes, and
only the job's first node knows its length, so that node completes the draft.
"""

from dataclasses import replace

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.core.exchange.exchange import Exchange
from gradientmail.core.exchange.records import MANIFEST_LIMIT
from gradientmail.core.syncer.run_discovery import find_manifest
from gradientmail.features.admission.keys import FORK_DRAFT
from gradientmail.mailbox.base import get_at_most
from gradientmail.node.counting import Counting
from gradientmail.node.records import ExtendedManifest
from gradientmail.node.run import read_run
from gradientmail.utils.clock import Clock


async def read_draft(exchange: Exchange) -> ExtendedManifest | None:
    """Return the draft; None if the mailbox has none."""
    data = await get_at_most(exchange.mailbox, FORK_DRAFT, MANIFEST_LIMIT)
    return None if data is None else ExtendedManifest.from_bytes(bytes(data))


async def completed_draft(
    exchange: Exchange, wanted: DiLoCo | None, counting: Counting, clock: Clock
) -> ExtendedManifest | None:
    """Return the manifest for this node's job; None unless the mailbox has a draft.

    Its time of creation tells it from that of a failed attempt at the same draft.
    """
    draft = await read_draft(exchange)
    if draft is None:
        return None
    if manifest := await find_manifest(exchange):
        return ExtendedManifest.of(manifest)
    options = read_run(draft).algorithm
    wanted = wanted or DiLoCo.auto()
    total = options.total_samples or wanted.total_samples or counting.total
    asked = (wanted.best_metric, wanted.best_mode) if wanted.best_metric else None
    metric, mode = asked or counting.best or (options.best_metric, options.best_mode)
    options = replace(options, total_samples=total, best_metric=metric, best_mode=mode)
    algorithm = options.to_json(has_buffers=bool(draft.averaged))
    return replace(draft, algorithm=algorithm, unit=counting.unit, created_at=clock.wall())
