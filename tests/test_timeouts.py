"""Lists every timeout in the library, with what follows when it expires.

A timeout may decide how long a node waits, and what it does meanwhile. It never decides what a run
contains, how a job ends, or whether a check is made. Hold a new one against that rule, and add it.
"""

import re
from fnmatch import fnmatch
from pathlib import Path

import gradientmail

SOURCE = Path(gradientmail.__file__).parent
WHAT_FOLLOWS = {
    # The node goes on
    "It reads positions of its own choice, which the ledger counts, so the job makes up for any "
    "that are lacking. Before it knows a job's positions, it waits on": """
        features/sharding/grant_queue:TIMEOUT_SECONDS""",
    "It uses the catalog's last answer, or a name of its own in a job by count. An answer that "
    "may refuse the node or change the job is awaited": """
        features/sharding/shard_coordinator:CATALOG_SECONDS""",
    "It reads a queue's unit before its claim is confirmed. At worst, that unit is read twice": """
        patterns/shared_queue:START_SECONDS""",
    "A round closes without a snapshot, or has another aggregator. The ledger lacks those "
    "examples, so they are trained again": """
        core/syncer/waits:LONGEST_SECONDS core/syncer/aggregation/election core/syncer/relay""",
    "A node counts as gone, and others take over its work. If it is not, the first write wins": """
        core/exchange/lease_book:KEPT_* core/syncer/polling/* core/syncer/settings node/settings
        core/syncer/run_creation:ABSENT_SECONDS core/syncer/run_creation:OUTAGE_SECONDS
        features/admission/* node/failed_attempt:* patterns/fleet session/session""",
    "The request is made again": """
        mailbox/* core/exchange/lease:LOOK_AGAIN_SECONDS core/syncer/failures:LONGEST_SECONDS
        features/metrics/evaluation_writer:PAUSE_SECONDS""",
    "It does the same work in another way": """
        arithmetic/numpy/compiler:LOAD_SECONDS features/scratch/* utils/lanes:IDLE_SECONDS""",
    # The node leaves, and the run stays as its ledger has it
    "It stops waiting for commits. If the run lacks its training, it saves that and fails, and the "
    "run stays open. Waiting for its own quota does not count": """
        core/learner/patience core/learner/shared_state core/running_node features/job/job_end
        features/job/last_round node/running_node:AFTER_SIGNAL_*
        features/model_state/transfers:AFTER_SIGNAL_SECONDS""",
    "It leaves its lease and its claims behind, which others take over once the lease expires": """
        session/main_worker:ABANDON_SECONDS session/main_worker:BLOCKED_SECONDS
        session/main_worker:FAILURE_SECONDS session/main_worker:LEAVE_SECONDS
        session/main_worker:PAUSE_SECONDS session/main_worker:SETTLE_DATA_SECONDS
        node/dedicated_aggregator:LEAVE_SECONDS core/syncer/tasks patterns/ledger:IDLE_SECONDS
        patterns/shared_queue:CLOSE_SECONDS patterns/shared_queue:LOAD_SECONDS
        utils/exiting:EXIT_SECONDS utils/loop_thread:*""",
    "After leaving, it warns that an evaluation is not stored, or that is_main is a guess": """
        session/main_worker:EVALUATION_SECONDS features/main_node/role:ANSWER_SECONDS""",
    "A finished run is refused instead of loaded, and stays as it is": """
        session/lateness:LOOK_SECONDS""",
    "The process fails with an error that says what it has waited for": """
        patterns/barrier:GRACE_SECONDS session/ranks/* integrations/launch/*""",
    # Nothing depends on it
    "Only a message, or what a command reports": """
        commands/* events/* features/diagnostics/* features/departures/* features/outages/*
        core/syncer/connection:THROTTLED_DELAY_SECONDS core/syncer/run_discovery:*
        core/syncer/syncer:CAUTIONS_SECONDS features/main_node/role:QUIET_SECONDS
        features/rate_limit/paced_mailbox:LONG_WAIT_SECONDS features/sharding/streams:SLOW_SECONDS
        patterns/barrier:WARN_SECONDS""",
    "No timeout, but a pause between two looks, a pace or a cost": """
        *:POLL_SECONDS backend/torch/cuda:LOOK_SECONDS *:BEAT_SECONDS features/timing/*
        features/job/elders:CHECK_SECONDS features/job/pace:CREDIT_SECONDS
        features/rate_limit/paced_mailbox:LOOK_SECONDS
        features/rate_limit/paced_mailbox:RECOVERY_SECONDS features/sharding/account:GRANT_SECONDS
        features/sharding/shard_coordinator:IDLE_SECONDS features/sharding/store_wait:LOOK_SECONDS
        node/learner:QUEUED_SECONDS patterns/shared_queue:FLUSH_SECONDS utils/checks:*""",
}


def timeouts_in(path):
    """Each constant in seconds. A module without one is listed itself if it limits a wait."""
    module = path.relative_to(SOURCE).with_suffix("").as_posix()
    code = path.read_text("utf-8")
    names = re.findall(r"^(\w*_SECONDS|[A-Z_]*TIMEOUTS?) =", code, re.MULTILINE)
    constants = {f"{module}:{name}" for name in names}
    limits_wait = re.search(
        r"timeout[=(]|(lease|stop)_timeout|\.timeout\b|max_wait|\.wait_for\(|Patience\(", code
    )
    return constants or ({module} if limits_wait else set())


def test_every_timeout_is_listed_with_what_follows_it():
    found = set().union(*map(timeouts_in, SOURCE.rglob("*.py")))
    listed = " ".join(WHAT_FOLLOWS.values()).split()
    assert not sorted(name for name in found if not any(fnmatch(name, one) for one in listed))
    assert not [one for one in listed if not any(fnmatch(name, one) for name in found)]
