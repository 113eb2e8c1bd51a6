"""No test here reaches a server, and each has a folder of its own."""

import os

import pytest

import gradientmail as gm

os.environ.update(
    CUDA_VISIBLE_DEVICES="",
    DO_NOT_TRACK="1",
    HF_HUB_DISABLE_TELEMETRY="1",
    HF_HUB_OFFLINE="1",
    OMP_NUM_THREADS="1",
    TOKENIZERS_PARALLELISM="false",
    WANDB_CONSOLE="off",
    WANDB_ERROR_REPORTING="false",
    WANDB_MODE="offline",
    WANDB_X_DISABLE_MACHINE_INFO="true",
    WANDB_X_DISABLE_META="true",
    WANDB_X_DISABLE_STATS="true",
)


def pytest_configure(config):
    """The frameworks warn about each other and about tiny trainings; only ours are errors."""
    config.addinivalue_line("filterwarnings", "ignore")
    config.addinivalue_line("filterwarnings", "error:::gradientmail")
    config.addinivalue_line("filterwarnings", "error::pytest.PytestUnhandledThreadExceptionWarning")


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture(autouse=True)
def _patient(monkeypatch):
    """After an exception, a busy machine may need over 0.8 s to leave the run."""
    monkeypatch.setattr("gradientmail.session.main_worker.ABANDON_SECONDS", 60.0)


@pytest.fixture
def steps(monkeypatch):
    """The samples and the loss of every call of ``Session.step``."""
    calls = []
    step = gm.Session.step

    def noting(self, *, samples, loss=None):
        calls.append((samples, None if loss is None else float(loss)))
        step(self, samples=samples, loss=loss)

    monkeypatch.setattr(gm.Session, "step", noting)
    return calls


@pytest.fixture
def wandb():
    """The module, offline; its service process ends with the test."""
    import wandb

    yield wandb
    wandb.finish()
    wandb.teardown()
