"""Describes the job of a run that has no description, as far as its other records allow.

Releases 0.7.0 to 0.10.0 stored a partial description for each job that joined, and accepted any.
"""

import re
from contextlib import suppress
from dataclasses import replace
from typing import Any

from gradientmail.core.exchange.fields import annotated, any_text, mapping, parse
from gradientmail.core.exchange.records import ROUND_LIMIT, Manifest
from gradientmail.errors import ProtocolError
from gradientmail.features.admission.jobs import Job, Revision, early_stop
from gradientmail.features.admission.keys import JOBS
from gradientmail.features.admission.upgrade.frozen import frozen_in
from gradientmail.features.sharding.catalog import Catalog, DataDescription
from gradientmail.mailbox.base import Mailbox, get_at_most


async def descriptions(mailbox: Mailbox, manifest: Manifest) -> list[Revision]:
    """Return a description for each job that has joined the run, and at least one."""
    jobs: list[Job] = []
    stops: list[str] = []
    keys = await mailbox.list(JOBS)
    for key in (key for key in keys if "/" not in key.removeprefix(JOBS)):
        with suppress(ProtocolError, AttributeError, TypeError, ValueError):  # it is damaged
            data = await get_at_most(mailbox, key, ROUND_LIMIT)
            members: Any = parse(data or b"{}", key, ROUND_LIMIT)  # that of 0.7.0 is empty
            jobs.append(_job(members, key))
            if members.get("stopped_at") is not None:
                stops.append(early_stop(members["stopped_at"], members["early_stopping"], ""))
    common = {"data": await _data(mailbox), "frozen": frozen_in(manifest)}
    return [
        Revision(job=replace(job, **common), early_stops=tuple(stops)) for job in jobs or [Job()]
    ]


def _job(members: Any, key: str) -> Job:
    settings = mapping(any_text)(members.get("settings", {}), key)
    epochs = float(settings.pop("loop.epochs", 0))
    is_renamed = re.compile(r"optimizer|data")  # mlx-lm's digests; Keras's class is still known
    settings = {
        re.sub(r"^learning_rate\(0\.(\d)\)$", r"learning_rate.\g<1>0", name): value
        for name, value in settings.items()
        if not (is_renamed.fullmatch(name) and "peak_lr" in settings)
    }
    batching = members.get("batching", [])
    steps = members.get("steps", 0)
    if len(batching) == 1:  # a loop's, which counted batches and not steps
        batching = [*batching, 1, 1]
        steps = 0
    job = {"epochs": epochs, "steps": steps, "batching": batching, "settings": settings}
    return annotated(Job)(job, key)


async def _data(mailbox: Mailbox) -> dict[str, DataDescription]:
    """Return the run's unnamed data, if it has read only one data set, and all of that."""
    entries = [entry for entry in await Catalog(mailbox).read() if not entry.from_parent]
    unnamed = {entry.cursor: entry.data for entry in entries if not entry.data.name}
    if len(unnamed) != 1:
        return {}
    [data] = unnamed.values()
    may_be_limited = data.order == "sequential" and data.length % data.batch_size == 0
    if data.order not in ("shuffled", "sequential") or may_be_limited:
        return {}
    return {"": replace(data, order="examples")}
