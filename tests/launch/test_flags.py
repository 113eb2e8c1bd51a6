"""What the flags of ``gradientmail run`` do in the process of its trainer."""

import logging
from pathlib import Path

import numpy as np
import pytest
from tests.launch.adopting import adopting

import gradientmail as gm
from gradientmail import events
from gradientmail.backend import NumpyBackend
from gradientmail.events.reporting import logger
from gradientmail.integrations.launch import trainings
from gradientmail.session.session import worker_of


@pytest.fixture
def launch(request, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return adopting("mailbox", request)


def test_set_takes_the_options_of_a_node_beside_those_of_the_run(launch):
    def join(total_samples, count, deal, **options):
        return gm.Session({"weight": np.zeros(4, np.float32)}, **options)

    node = "poll_interval=7 billed=true scratch=spill threads=3 backend=NumpyBackend"
    launch("--total-samples", "10", "--set", "outer_lr=0.5", *node.split())
    with trainings.make_callback(join, []) as session:
        settings = worker_of(session)._node.syncer.settings
    assert session.algorithm.outer_lr == 0.5
    assert (settings.poll_interval, settings.is_billed, settings.threads) == (7, True, 3)
    assert settings.scratch == Path("spill").absolute()
    assert isinstance(settings.backend, NumpyBackend)


LINES = [
    events.LearnerLost(learner="b"),
    events.LearnerLeft(learner="b"),
    events.HandedOver(round=1, successor="b"),
    events.RoundSuperseded(round=1),
]


@pytest.mark.parametrize(("flags", "count"), [("-q", 1), ("", 2), ("-v", 3), ("-vv", 4)])
@pytest.mark.parametrize("root_level", [logging.DEBUG, logging.ERROR])
def test_the_flags_choose_the_lines_whatever_the_tool_logs(
    flags, count, root_level, launch, caplog, capsys, monkeypatch
):
    caplog.set_level(root_level)
    monkeypatch.setattr(logger, "disabled", True)  # as after ``logging.config.dictConfig``
    launch(*flags.split())
    trainings.use_terminal()
    for event in LINES:
        events.log_events(event)
    logger.warning("careful")
    expected = "".join(f"gradientmail: {line}\n" for line in [*LINES[:count], "careful"])
    assert capsys.readouterr().err == expected
    assert [record for record in caplog.records if record.name == logger.name] == []


def test_a_script_that_handles_our_logger_itself_keeps_the_lines(launch, caplog, monkeypatch):
    monkeypatch.setattr(logger, "handlers", [logging.NullHandler()])
    launch()
    trainings.use_terminal()
    events.log_events(LINES[0])
    assert caplog.messages == [str(LINES[0])]
