"""Runs the script that the first argument names as a worker of torchrun on a busy machine.

The worker prints its process id and has time to leave the run. It trains slowly unless the file
that the variable ``GO`` names exists, which leaves the cores to workers that are starting.
"""

import os
import sys
import time
from pathlib import Path

from tests.forked import run_script

from gradientmail.session import main_worker, session

step = session.Session.step


def held_step(*arguments, **options):
    if not Path(os.environ["GO"]).exists():
        time.sleep(0.1)
    return step(*arguments, **options)


if __name__ == "__main__":
    os.write(1, f"rank {os.environ['RANK']} is process {os.getpid()}\n".encode())
    main_worker.ABANDON_SECONDS = 20.0  # torchrun kills its workers after 30 s
    session.Session.step = held_step
    run_script(*sys.argv[1:])
    sys.exit()  # a worker of --run-path that returns waits for its agent, which may be leaving
