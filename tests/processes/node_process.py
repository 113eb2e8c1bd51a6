"""One node as a process: trains in sessions until it is told to stop. Run by the tests.

Arguments: folder (or the URL of a bucket and prefix), learner id, and how many rounds to see before
it closes (0: until killed). Prints ``joined`` when it has joined, and at the end ``closed <newest
round> <digest of the parameters>``.
"""

import hashlib

from tests.processes.learning import learn
from tests.processes.stores import store_at


def main(root: str, learner: str, rounds: int) -> None:
    """Train."""
    slowness = 5 if "://" in root else 1  # a request costs more than a file
    session, model = learn(
        store_at(root),
        learner,
        rounds,
        pause=0.02,
        poll_interval=0.02 * slowness,
        lease_every=0.25 * slowness,
        lease_timeout=1.0 * slowness,
    )
    digest = hashlib.sha256()
    for _, parameter in sorted(model.named_parameters()):
        digest.update(parameter.detach().numpy().tobytes())
    print(f"closed {session.rounds_seen} {digest.hexdigest()}", flush=True)
