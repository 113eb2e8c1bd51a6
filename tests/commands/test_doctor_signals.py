"""The doctor removes its objects after SIGTERM or SIGHUP."""

import signal
import subprocess
import sys
import time

import pytest


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP])
def test_the_doctors_objects_are_removed(tmp_path, number):
    command = [sys.executable, "-m", "gradientmail", "doctor", str(tmp_path), "--samples=999999"]
    with subprocess.Popen(
        [*command, "--keys=2", "--large=1"],
        stderr=subprocess.DEVNULL,
        preexec_fn=lambda: signal.signal(number, signal.SIG_DFL),  # noqa: PLW1509 - as without nohup
    ) as doctor:
        while doctor.poll() is None and not any(tmp_path.glob("doctor-*")):
            time.sleep(0.01)
        doctor.send_signal(number)
    assert doctor.returncode == 128 + number
    assert not any(tmp_path.glob("doctor-*"))
