"""Workers outlive the scheduler's signal, and obey their parent's."""

import os
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress

import pytest
from tests.forked import PATIENCE, output_of

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs sigwaitinfo")

JOB = """
import multiprocessing, signal, sys, threading, time, numpy, gradientmail as gm
threading.Thread(target=time.sleep, args=(999,), daemon=True).start()  # as BLAS does at import
def echo(pipe):
    while True:
        pipe.send(pipe.recv())
if __name__ == "__main__":
    context = gm.spawn_context() if sys.argv[1] == "spawn" else multiprocessing.get_context("fork")
    signal.signal(signal.SIGHUP, signal.SIG_DFL)
    signals = signal.SIGTERM, signal.SIGHUP
    with gm.Session({"w": numpy.zeros(2, "f4")}, gm.MemoryMailbox(), stop_on=signals):
        ours, theirs = context.Pipe()
        context.Process(target=echo, args=(theirs,), daemon=True).start()
        theirs.close()
        for line in sys.stdin:
            ours.send(line)
            print(ours.recv(), end="", flush=True)
"""


@contextmanager
def signalled_job(folder, method):
    (folder / "job.py").write_text(JOB)
    command = sys.executable, folder / "job.py", method
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0}
    with subprocess.Popen(command, start_new_session=True, **pipes) as job:
        try:
            for number in (0, signal.SIGTERM, signal.SIGHUP, 0):
                os.killpg(job.pid, number)
                job.stdin.write(b"alive\n")
                assert job.stdout.readline() == b"alive\n"
            yield job
        finally:
            with suppress(ProcessLookupError):
                os.killpg(job.pid, signal.SIGKILL)


@pytest.mark.parametrize("method", ["fork", "spawn"])
@pytest.mark.one_case
def test_a_worker_outlives_signals_to_the_job_and_lets_it_exit(tmp_path, method):
    with signalled_job(tmp_path, method) as job:
        job.communicate(timeout=PATIENCE)
        assert job.returncode == 0


def test_a_signalled_worker_ends_with_its_parent(tmp_path):
    with signalled_job(tmp_path, "fork") as job:
        job.kill()
        assert job.communicate(timeout=PATIENCE)[0] == b""  # the worker holds this pipe too


def test_nohup_stays_in_effect_and_later_workers_are_left_alone():
    code = """
import multiprocessing, signal, warnings, numpy, gradientmail as gm
warnings.simplefilter("ignore")
signal.signal(signal.SIGHUP, signal.SIG_IGN)
signals = signal.SIGTERM, signal.SIGHUP
with gm.Session({"w": numpy.zeros(2, "f4")}, gm.MemoryMailbox(), stop_on=signals) as session:
    signal.raise_signal(signal.SIGHUP)
with multiprocessing.get_context("fork").Pool(1) as pool:
    print(session.stop_signal, pool.apply(signal.pthread_sigmask, (signal.SIG_BLOCK, ())))
"""
    assert output_of(code) == "None set()\n"
