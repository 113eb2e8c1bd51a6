"""Tells the keys of a run, with all features, from other objects in its mailbox."""

from gradientmail.core.exchange import layout
from gradientmail.features.admission import keys as admission
from gradientmail.features.departures import keys as departures
from gradientmail.features.diagnostics import keys as diagnostics
from gradientmail.features.first_upload import keys as first_upload
from gradientmail.features.job import keys as job
from gradientmail.features.main_node import keys as main_node
from gradientmail.features.metrics import keys as metrics
from gradientmail.features.model_state import keys as model_state
from gradientmail.features.queues import keys as queues
from gradientmail.features.sharding import keys as sharding
from gradientmail.upgrade import records as upgrade

FOLDERS = (
    layout.ROUNDS,
    layout.SNAPSHOTS,
    layout.CLAIMS,
    layout.LEASES,
    upgrade.GATES,
    departures.DEPARTURES,
    departures.JOURNAL,
    "evaluations/",
    layout.BLOBS,
    diagnostics.STARTS,
    sharding.SEEDS,
    sharding.CURSORS,
    main_node.MAIN,
    queues.UNITS,
    queues.QUEUE,
    queues.BARRIERS,
)
"""Every key of a run but its manifest's lies in one of these."""

_OWNERS = (
    layout,
    admission,
    departures,
    diagnostics,
    first_upload,
    job,
    main_node,
    metrics,
    model_state,
    queues,
    sharding,
)


def is_run_key(key: str) -> bool:
    """Whether a node or a command could have written ``key``."""
    return upgrade.is_gate(key) or any(owner.is_key(key) for owner in _OWNERS)
