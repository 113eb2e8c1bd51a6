"""A mailbox that answers late changes neither what a run contains, nor how its job ends."""

import logging
import signal
import threading
from collections import Counter
from contextlib import suppress

import pytest
import torch
from tests.session.job.faults import leave_quickly
from tests.whole_job.oracle import command, is_finished
from torch.utils.data import DataLoader, IterableDataset

import gradientmail as gm
from gradientmail.features.rate_limit.budget import RequestBudget
from gradientmail.features.sharding import store_wait
from gradientmail.mailbox.wrapped import WrappedMailbox

EXAMPLES = 40
TIMEOUT = 0.05


@pytest.fixture(autouse=True)
def short_timeouts(monkeypatch):
    leave_quickly(monkeypatch)
    monkeypatch.setattr("gradientmail.features.sharding.reader.TIMEOUT_SECONDS", TIMEOUT)
    monkeypatch.setattr("gradientmail.features.sharding.shard_coordinator.CATALOG_SECONDS", TIMEOUT)
    monkeypatch.setattr("gradientmail.features.sharding.shard_coordinator.IDLE_SECONDS", TIMEOUT)


class Away(WrappedMailbox):
    """Fails from the first call whose key has ``trigger``, for ``seconds`` or until ``back``."""

    def __init__(self, run, trigger=None, error=gm.MailboxUnavailable, seconds=10 * TIMEOUT):
        super().__init__(gm.FilesystemMailbox(run))
        self.trigger = trigger
        self.error = error
        self.seconds = seconds
        self.is_away = False

    def back(self):
        self.is_away = False

    async def around(self, call, act):
        if self.trigger and self.trigger in call.key:
            self.trigger = None
            self.is_away = True
            if self.seconds:
                threading.Timer(self.seconds, self.back).start()
        if self.is_away:
            raise self.error("the network is down")
        return await act()


class Stream(IterableDataset):
    def __len__(self):
        return EXAMPLES

    def __iter__(self):
        return iter(range(EXAMPLES))


def shuffled(first=0):
    return DataLoader(range(first, first + EXAMPLES), shuffle=True)


def other_data():
    return shuffled(first=1000)


def train(store, make_loader=shuffled, epochs=1, after_step=len, read=None, **options):
    """Make a loader in each epoch, and return how often each example was read."""
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    read = [] if read is None else read
    options |= {"rescue_dir": None, "poll_interval": 0.01}
    with gm.Session(model, store, optimizer=optimizer, **options) as session:
        for _ in session.epochs(epochs):
            for example in session.shard(make_loader()):
                model(torch.ones(2)).backward()
                optimizer.step()
                read.append(example.item())
                after_step(read)
    return Counter(read)


def is_whole(run):
    return is_finished(run) and "ends by count" not in command(run, "status")[1]


@pytest.mark.parametrize(
    ("trigger", "error"),
    [("/chain/", gm.MailboxUnavailable), ("/chain/", OSError), ("catalog", OSError)],
)
def test_an_outage_at_the_start_skips_no_example(trigger, error, tmp_path):
    store = Away(tmp_path, error=error)

    def make_loader():
        store.trigger = trigger
        return shuffled()

    assert train(store, make_loader).keys() == set(range(EXAMPLES))
    assert is_whole(tmp_path)


@pytest.mark.parametrize("make_loader", [shuffled, lambda: DataLoader(Stream())])
def test_a_node_trains_through_an_outage_that_spans_epochs(make_loader, tmp_path):
    store = Away(tmp_path)

    def after_step(read):
        store.is_away = EXAMPLES // 2 <= len(read) < 5 * EXAMPLES // 2

    read = train(store, make_loader, 3, after_step)
    assert min(read[example] for example in range(EXAMPLES)) >= 3
    assert is_whole(tmp_path)


def leave_half(run):
    def after_step(read):
        if len(read) == EXAMPLES // 2:
            signal.raise_signal(signal.SIGUSR1)

    with suppress(SystemExit):
        train(run, after_step=after_step, stop_on=[signal.SIGUSR1], allow_unfinished=True)


def test_other_data_is_refused_after_an_outage_at_its_first_batch(tmp_path):
    leave_half(tmp_path)
    read = []
    with pytest.raises(gm.RunConfigMismatch, match="examples are not those"):
        train(Away(tmp_path, "catalog"), other_data, read=read)
    assert not read


def test_a_signal_ends_the_wait_and_no_step_on_uncompared_data_counts(tmp_path, monkeypatch):
    leave_half(tmp_path)
    monkeypatch.setattr(store_wait, "inform", lambda _: signal.raise_signal(signal.SIGUSR1))
    before = sorted(tmp_path.glob("rounds/*"))
    store = Away(tmp_path, "catalog", seconds=None)
    options = {"stop_on": [signal.SIGUSR1], "allow_unfinished": True}
    with pytest.raises(SystemExit):
        train(store, other_data, after_step=lambda _: store.back(), **options)
    assert sorted(tmp_path.glob("rounds/*")) == before


def test_a_node_that_waits_for_its_quota_repeats_nothing_and_says_why(
    tmp_path, monkeypatch, caplog
):
    caplog.set_level(logging.INFO, "gradientmail")
    is_used_up = threading.Event()
    monkeypatch.setattr(RequestBudget, "wait", lambda *_, **__: 60.0 * is_used_up.is_set())
    monkeypatch.setattr("gradientmail.features.rate_limit.paced_mailbox.LOOK_SECONDS", TIMEOUT)
    read = []
    read_meanwhile = []

    def renew():
        read_meanwhile.append(len(read))
        is_used_up.clear()

    def after_step(_):
        if len(read) == 1:
            is_used_up.set()
            threading.Timer(20 * TIMEOUT, renew).start()

    counts = train(tmp_path, after_step=after_step, read=read, max_requests_per_minute=10**6)
    assert counts == Counter(range(EXAMPLES))
    assert read_meanwhile[0] < EXAMPLES / 2
    assert "quota" in caplog.text
