"""What a session without options does, and how its run meets other nodes and versions."""

import json
import logging

import numpy as np
import pytest

import gradientmail as gm
from gradientmail.core.syncer.polling import polls
from gradientmail.mailbox.wrapped import WrappedMailbox
from gradientmail.session.session import worker_of
from gradientmail.utils.formats import FORMAT


def model():
    return {name: np.zeros(50, np.float32) for name in "ab"}


def test_a_short_run_keeps_all_steps_and_logs_little(tmp_path, caplog, monkeypatch):
    monkeypatch.setattr("gradientmail.core.syncer.run_discovery.FIRST_REPORT_SECONDS", 1000.0)
    caplog.set_level(logging.INFO, "gradientmail")
    own = model()
    with gm.Session(own, tmp_path, learner_id="a") as session:
        assert session.samples_seen == 0
        for _ in range(30):
            for name in own:
                own[name] += 1
            session.step(samples=4)
    assert [float(values[0]) for values in own.values()] == pytest.approx([30, 30], rel=0.1)
    assert session.samples_seen == 120
    assert len([record for record in caplog.records if record.levelno == logging.INFO]) <= 4
    assert "left the run after 30 steps" in caplog.messages[-1]
    # That line no longer shows the merged share, so the counts say that it is 100%.
    assert worker_of(session).learner.counts.merged_share() == 1
    with gm.Session(model(), tmp_path) as late:
        assert late.samples_seen == 120


class Remote(WrappedMailbox):
    async def around(self, call, act):
        return await act()


def test_only_a_folder_or_memory_is_polled_quickly(tmp_path):
    def poll(mailbox, **options):
        with gm.Session(model(), mailbox, **options) as session:
            return session._join_result.poll_interval

    found = poll(tmp_path), poll(gm.MemoryMailbox()), poll(Remote(gm.MemoryMailbox()))
    assert (*found, poll(tmp_path, poll_interval=0.5)) == (0.02, 0.02, 1.0, 0.5)


@pytest.mark.parametrize(("length", "waited", "poll"), [(0.125, 0, 0.02), (4, 0, 0.5), (1, 99, 1)])
def test_quick_polls_slow_down_with_the_rounds(length, waited, poll):
    rhythm = polls.CommitTimes(0.02, 0.0, (length, length))
    assert polls.poll(rhythm, waited, quick=0.02, slow=1.0) == poll


@pytest.mark.parametrize(
    "options", [{}, {"outer_momentum": 0.0}, {"momentum_warmup": 0, "weights": "samples"}]
)
def test_a_rule_that_is_not_published_gives_the_run_a_format(options):
    row = json.loads(json.dumps(gm.DiLoCo(**options).to_json()))
    assert row["format"] == FORMAT
    assert gm.DiLoCo.from_json(row) == gm.DiLoCo(**options)
    with pytest.raises(ValueError, match="newer version"):
        gm.DiLoCo.from_json(row | {"format": FORMAT + 1})


def test_the_published_design_stores_none_of_the_later_options():
    row = gm.DiLoCo(momentum_warmup=0).to_json()
    assert (row["outer_momentum"], row.keys() & {"format", "weights"}) == (0.9, set())


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("max_requests_per_minute", 10**400),
        ("rescue_dir", "~nobodyhere/x"),
        ("scratch", "~nobodyhere/x"),
    ],
    ids=["budget", "rescue_dir", "scratch"],
)
def test_an_unusable_value_is_refused_by_its_options_name(name, value):
    with pytest.raises(ValueError, match=name):
        gm.Session(model(), gm.MemoryMailbox(), **{name: value})
