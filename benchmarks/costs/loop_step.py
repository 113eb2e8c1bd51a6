"""Times what the session adds to a step of a loop over a sharded loader, when no sync is due.

``uv run benchmarks/costs/loop_step.py [--json]``
"""

import argparse
import itertools
import time

import torch
from measure import show

import gradientmail as gm

BATCHES = 4000
REPEATS = 7


def step_microseconds(*, has_session: bool, has_scheduler: bool) -> float:
    """The training thread's CPU time for a step of a tiny model, without forward and backward."""
    model = torch.nn.Linear(4, 4)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9999)
    loader = [torch.zeros(8, 4)] * BATCHES
    session = None
    if has_session:
        session = gm.Session(
            model,
            gm.MemoryMailbox(),
            optimizer=optimizer,
            scheduler=scheduler if has_scheduler else None,
            algorithm=gm.DiLoCo(sync_every=10**9, sync_warmup=0),
            callbacks=(),
        )
        loader = session.shard(loader)
    epochs = range(3) if session is None else session.epochs(3)
    for _ in itertools.islice(epochs, 2):  # the first includes joining and comparing batches
        began = time.thread_time()
        for _ in loader:
            optimizer.step()
            if has_scheduler:
                scheduler.step()
        seconds = time.thread_time() - began
    if session is not None:
        session.close()
    return 1e6 * seconds / BATCHES


def main() -> None:
    """Run and print."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--json", action="store_true")
    args = parser.parse_args()
    torch.set_num_threads(1)
    rows = []
    for has_scheduler in (False, True):
        plain, ported = (
            min(
                step_microseconds(has_session=has_session, has_scheduler=has_scheduler)
                for _ in range(REPEATS)
            )
            for has_session in (False, True)
        )
        case = "with a scheduler" if has_scheduler else "without a scheduler"
        rows.append(
            {"case": case, "plain_us": round(plain, 1), "added_us": round(ported - plain, 1)}
        )
    show("loop step", rows, as_json=args.json)


if __name__ == "__main__":
    main()
