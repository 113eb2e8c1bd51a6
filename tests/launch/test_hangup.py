"""``gradientmail run`` leaves SIGHUP to a script that handles it, as one that requeues its job."""

import signal
import sys

from tests.launch.test_run import RUN, started


def test_a_handled_hangup_ends_nothing_and_sigterm_still_does(tmp_path):
    trainer = """if True:
        import signal
        from gradientmail.integrations.launch import trainings
        signal.signal(signal.SIGHUP, lambda *_: None)
        stop_on = trainings.stop_signals()
        signal.pthread_sigmask(signal.SIG_BLOCK, stop_on)
        trainings.begin(stop_on)
        print("ready")
        print(signal.sigwait([signal.SIGHUP]).name)
        trainings.end(signal.sigwait(stop_on))
    """
    with started(*RUN, sys.executable, "-uc", trainer, cwd=tmp_path) as node:
        node.send_signal(signal.SIGHUP)
        assert node.stdout.readline() == "SIGHUP\n"
        node.terminate()
        assert node.wait(60) == 143
