"""The commands that manage runs, as functions of the package, such as ``gm.status``.

Each waits for the coroutine that its command awaits. That runs on a thread of its own, since a
notebook's thread has an event loop already.
"""

import os
import time
from collections.abc import Coroutine, Mapping
from pathlib import Path
from typing import Any

from gradientmail.commands.base import find_run, open_exchange
from gradientmail.commands.delete import delete_run
from gradientmail.commands.displays import RunList, RunReport, RunStatus
from gradientmail.commands.export import export_model
from gradientmail.commands.fork import fork_run
from gradientmail.commands.listing import list_runs
from gradientmail.commands.report import page_of
from gradientmail.commands.runs.problems import problems_of
from gradientmail.commands.runs.state import read_status
from gradientmail.commands.stop import request_stop
from gradientmail.events.reporting import inform
from gradientmail.utils import open_sessions
from gradientmail.utils.checks import count_of, expanded
from gradientmail.utils.loop_thread import LoopThread

type Address = str | os.PathLike[str]

STOP_SECONDS = 2.0


def status(url: Address, *, verbose: bool = False) -> RunStatus:
    """Return the state of the run at ``url``, which displays itself.

    With ``verbose``, it also shows the run's options, its job and its kept rounds. Raises
    ``ProtocolError`` if there is no run.
    """
    address = os.fspath(url)

    async def read() -> RunStatus:
        exchange = await open_exchange(address)
        now = time.time()
        found = await read_status(exchange, await find_run(exchange, address), now)
        return RunStatus(address, found, problems_of(found, now), now, verbose=verbose)

    return _wait(read())


def list(url: Address = ".", *, sort: bool = False) -> RunList:
    """Return the runs below a folder, a prefix or a bucket: a dict that displays as a table.

    Its keys are their addresses. Its values have the keys of ``gradientmail list --json`` as
    attributes. With ``sort``, the run with the best metric comes first.
    """
    return RunList(_wait(list_runs(os.fspath(url), sort=sort)))


def report(url: Address, *others: Address, metric: str | None = None) -> RunReport:
    """Plot a run's history, or compare it with ``others`` by ``metric``. A notebook displays it."""
    urls = [os.fspath(each) for each in (url, *others)]
    page, _ = _wait(page_of(urls, metric))
    return RunReport(page)


def export(
    url: Address,
    out: Address,
    *,
    best: bool = False,
    round: int | None = None,
    like: Address | None = None,
) -> Path:
    """Write the run's model to ``out``, a folder or a file ``NAME.safetensors``. Return that path.

    The keywords are the flags of ``gradientmail export``.
    """
    path = _local("out", out)
    folder = None if like is None else _local("like", like)
    number = _chosen_round(round, best=best)
    _wait(export_model(os.fspath(url), path, best=best, number=number, like=folder, tell=inform))
    return path


def fork(
    url: Address,
    new_url: Address,
    *,
    best: bool = False,
    round: int | None = None,
    new_job: bool = False,
    set: Mapping[str, object] | None = None,
) -> str:
    """Create a run at ``new_url`` from the model of the run at ``url``. Return its address.

    The keywords are the flags of ``gradientmail fork``. ``set`` has the options of ``DiLoCo`` to
    change, as in ``{"total_samples": 100_000}``.
    """
    address = os.fspath(new_url)
    number = _chosen_round(round, best=best)
    forking = fork_run(
        os.fspath(url),
        address,
        best=best,
        number=number,
        new_job=new_job,
        changes=dict(set or {}),
        tell=inform,
    )
    _wait(forking)
    return address


def stop(
    url: Address,
    *,
    at_round: int | None = None,
    at_samples: int | None = None,
    cancel: bool = False,
    node: str | None = None,
) -> str:
    """Ask the run's nodes to stop at the same round, and return a sentence that says when.

    The keywords are the flags of ``gradientmail stop``. It does not wait for the nodes.
    """
    if (at_round is not None) + (at_samples is not None) + cancel > 1:
        raise ValueError("pass only one of at_round, at_samples and cancel")
    stopping = request_stop(
        os.fspath(url),
        at_round=_round_number("at_round", at_round),
        at_samples=None if at_samples is None else count_of("at_samples", at_samples),
        cancels=cancel,
        node=node,
    )
    return _wait(stopping)


def delete(url: Address) -> None:
    """Delete the run at ``url`` for good, without asking. Other files and runs in it are kept.

    Raises ``GradientMailError`` if there is no run, or if it has live nodes.
    """
    open_sessions.end_interrupted(url)
    _wait(delete_run(os.fspath(url), tell=inform))


def _wait[T](work: Coroutine[Any, Any, T]) -> T:
    thread = LoopThread("gradientmail-command")
    try:
        return thread.call(work)
    finally:
        thread.stop(STOP_SECONDS)


def _local(name: str, path: Address) -> Path:
    if "://" in os.fspath(path):
        raise ValueError(f"{name} must be a local path, not a URL")
    return expanded(name, os.fspath(path))


def _chosen_round(number: object, *, best: bool) -> int | None:
    if best and number is not None:
        raise ValueError("pass only one of best and round")
    return _round_number("round", number)


def _round_number(name: str, number: object) -> int | None:
    if number is not None and (type(number) is not int or number < 0):
        raise ValueError(f"{name} must be the number of a round, not {number!r}")
    return number
