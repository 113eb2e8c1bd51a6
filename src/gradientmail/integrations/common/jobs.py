"""Distinguishes a restart of a finished job from a different job that reuses its mailbox.

A restart should just save the run's result. A different job would train nothing and save the old
model as its own, so it must fail. Each job that takes part in a run therefore records a description
of itself there.
"""

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, fields

from gradientmail.backend.fingerprints import differing
from gradientmail.data.contents import digest
from gradientmail.exchange import layout
from gradientmail.mailbox.base import Mailbox

ROUNDING = 0.1
"""The relative difference in sample counts that rounding to different batch sizes can explain."""

type Settings = dict[str, str]
"""Values by dotted name, such as ``{"optimizer.0.lr": "0.001"}``."""


@dataclass(frozen=True, slots=True)
class Job:
    """Describes what a script trains, and how. Only fields that both jobs have are compared."""

    digest: str
    """A digest of the optimizer's settings. Version 0.7.0 recorded nothing else."""
    settings: Settings = field(default_factory=dict)
    weights: dict[str, dict[str, str]] = field(default_factory=dict)
    """The fingerprints of some pretrained matrices, by name."""
    devices: int = 1
    """The node's devices. With a fixed number of steps, the examples grow with them."""
    examples: int = 0
    """The examples that the trainer plans, with ``total_samples="trainer"``."""

    def differences(self, recorded: "Job") -> list[str]:
        """Describe each way in which this job differs from a ``recorded`` one."""
        found = changes(self.settings, recorded.settings)
        if not recorded.settings and self.digest != recorded.digest:
            found.append("its optimizer, its schedule or its data differs")
        common = sorted(self.weights.keys() & recorded.weights.keys())
        other = [name for name in common if differing(self.weights[name], recorded.weights[name])]
        if len(other) > len(common) / 2:  # a few may have random rows, as for added tokens
            found.append(f"its base weights differ, for example {other[0]}")
        per_device = self.examples / self.devices, recorded.examples / recorded.devices
        if _differ(self.examples, recorded.examples) and _differ(*per_device):
            found.append(f"it plans {self.examples} examples instead of {recorded.examples}")
        return found


def _differ(*counts: float) -> bool:
    """Whether all counts are known, and further apart than rounding explains."""
    return 0 < min(counts) < (1 - ROUNDING) * max(counts)


def changes(now: Mapping[str, str], before: Mapping[str, str]) -> list[str]:
    """Describe each changed setting. New settings are ignored, since library upgrades add some."""
    return [
        f"{name} is {value} instead of {before[name]}"
        for name, value in now.items()
        if before.get(name, value) != value
    ]


async def enter_job(mailbox: Mailbox, job: Job) -> None:
    """Record that ``job`` takes part in the run, unless an equal job is recorded."""
    described = [recorded for recorded in await _recorded_jobs(mailbox) if recorded.settings]
    if all(job.differences(recorded) for recorded in described):
        text = json.dumps(asdict(job))
        await mailbox.put_if_absent(layout.JOBS + digest(text), text.encode())


async def find_difference(mailbox: Mailbox, job: Job) -> str:
    """Say how ``job`` differs from the most similar recorded one; empty if there is none."""
    differences = [job.differences(recorded) for recorded in await _recorded_jobs(mailbox)]
    return "; ".join(min(differences, key=len)[:3]) if differences else ""


async def _recorded_jobs(mailbox: Mailbox) -> list[Job]:
    jobs: list[Job] = []
    for key in await mailbox.list(layout.JOBS):
        data = bytes(await mailbox.get(key) or b"")
        try:
            stored = json.loads(data)
            jobs.append(Job(*(stored[member.name] for member in fields(Job))))
        except (ValueError, LookupError, TypeError):  # the objects of version 0.7.0 are empty
            jobs.append(Job(key.removeprefix(layout.JOBS)))
    return jobs
