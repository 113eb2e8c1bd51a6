"""Stores how many of a run's samples one example of a trainer counts as.

A trainer creates its run before its first step, and the manifest's ``total_samples`` never changes.
If that attempt runs out of memory, the next one has a smaller batch, and so plans fewer examples.
The first trainer to complete a step therefore stores the factor that makes its plan fill the run.
"""

from dataclasses import dataclass
from fractions import Fraction
from typing import Annotated

from gradientmail.core.exchange import fields
from gradientmail.core.exchange.records import SMALL_LIMIT
from gradientmail.features.job.keys import SCALE
from gradientmail.mailbox.base import Mailbox, get_at_most


@dataclass(frozen=True, slots=True)
class _ScaleRecord:
    """A ratio: ``examples`` of a trainer's examples count as ``samples`` of the run's."""

    samples: Annotated[int, fields.integer(1, 2**63 - 1)]
    examples: Annotated[int, fields.integer(1, 2**63 - 1)]


async def read_scale(mailbox: Mailbox) -> Fraction | None:
    """Return the run's scale, or None if it has none. A damaged one raises ``ProtocolError``."""
    data = await get_at_most(mailbox, SCALE, SMALL_LIMIT)
    if data is None:
        return None
    document = fields.parse(data, SCALE, SMALL_LIMIT)
    record = fields.annotated(_ScaleRecord)(document, SCALE)
    return Fraction(record.samples, record.examples)


async def propose_scale(mailbox: Mailbox, scale: Fraction) -> Fraction:
    """Store ``scale`` unless the run has one, and return the scale that holds."""
    record = _ScaleRecord(samples=scale.numerator, examples=scale.denominator)
    await mailbox.put_if_absent(SCALE, fields.canonical(record))
    return await read_scale(mailbox) or scale
