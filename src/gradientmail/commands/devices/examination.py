"""Runs the checks of a device in turn, within a time limit."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from gradientmail.backend.torch.framework import torch
from gradientmail.commands.devices import lockstep, loop, tensors
from gradientmail.commands.devices.base import DeviceFault, Sessions
from gradientmail.commands.devices.report import DeviceReport, versions_for
from gradientmail.commands.stores.examination import MORE_TIME, Finding

END_SECONDS = 5.0
"""An interrupted check gets this long to end: PyTorch aborts if the interpreter ends first."""

type Check = Callable[[Sessions, torch.device], str]
"""Blocks, and returns what it has found. It raises if the device fails."""


async def examine_device(name: str, seconds: float) -> DeviceReport:
    """Run all checks on the device ``name``. Raises ``ValueError`` if that is no device's name."""
    try:
        device = torch.device(name)
    except RuntimeError:
        raise ValueError(f"--device must be like cuda, cuda:1 or mps, not {name!r}") from None
    versions = versions_for(device)
    findings: list[Finding] = []
    deadline = asyncio.get_running_loop().time() + seconds
    for check, work in checks_for(device.type).items():
        findings.append(await _finding(check, work, device, deadline))
        is_reachable = findings[0].state == "ok"
        is_out_of_time = findings[-1].state == "skipped"
        if not is_reachable or is_out_of_time:
            break
    ran = {finding.check for finding in findings}
    not_run = [check for check in checks_for("cuda") if check not in ran]
    return DeviceReport(versions, findings, [*not_run, "NCCL", "a node with several GPUs"])


def checks_for(kind: str) -> dict[str, Check]:
    """The checks that apply to a type of device, by name."""
    checks: dict[str, Check] = {
        "device": lambda _, device: tensors.reach(device),
        "NaN": lambda _, device: tensors.find_nan(device),
    }
    cases = lockstep.CASES
    if kind == "cuda":
        checks["streams"] = lambda _, device: tensors.race_copies(device)
        cases = cases | lockstep.CUDA_CASES
    for name, case in cases.items():
        checks[name] = partial(lockstep.compare_with_cpu, case)
    if kind in ("cuda", "cpu"):  # others may lack a second thread, fused AdamW or a GradScaler
        checks["training loop"] = loop.compare_with_plain_script
        checks["step time"] = loop.measure_step_time
        checks["step time, loss read"] = partial(loop.measure_step_time, reads_loss=True)
    return checks


async def _finding(check: str, work: Check, device: torch.device, deadline: float) -> Finding:
    sessions = Sessions()
    try:
        async with asyncio.timeout_at(deadline):
            detail = await _on_thread(partial(work, sessions, device), sessions.abort)
    except TimeoutError:
        return Finding(check, "skipped", "time ran out", MORE_TIME)
    except DeviceFault as fault:
        return Finding(check, "fault", sessions.failure or str(fault))
    except Exception as error:  # a device's errors have no common class
        first_line = f"{type(error).__name__}: {error}".partition("\n")[0]
        return Finding(check, "fault", sessions.failure or first_line)
    return Finding(check, "fault" if sessions.failure else "ok", sessions.failure or detail)


async def _on_thread[T](work: Callable[[], T], stop: Callable[[], None]) -> T:
    running = asyncio.ensure_future(asyncio.to_thread(work))
    try:
        return await asyncio.shield(running)
    except asyncio.CancelledError:
        stop()
        with suppress(Exception):
            await asyncio.wait_for(running, END_SECONDS)
        raise
