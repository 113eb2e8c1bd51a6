"""The same script on every machine and after a restart: its seed, length and warnings."""

from pathlib import Path

import numpy as np
import pytest
import torch.distributed as dist
from tests.session.models import QUICK, Events, net
from tests.session.ranks.launch import on_ranks, until

import gradientmail as gm
from gradientmail.commands import main
from gradientmail.events import RunResumed, SameBatches, StopIgnored
from gradientmail.session.session import worker_of


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def options(total=None, every=4):
    return gm.DiLoCo(every, 1, overlap_steps=0, flush_on_close=True, total_samples=total)


def node(algorithm=None, *, name="a", value=0.0, run="run", **more):
    w = np.full(8, value, np.float32)
    events = Events()
    own = QUICK | {"learner_id": name, "callbacks": [events]} | more
    return gm.Session({"w": w}, run, algorithm=algorithm, **own), w, events


def train(session, w, steps):
    seen = []
    for _ in range(steps):
        w += 1
        session.step(samples=10)
        seen.append((session.progress, session.stopping))
    return seen


def test_the_seed_is_new_at_each_start_and_comes_back_with_the_state():
    with node()[0] as first:
        state = first.state_dict()
    with node()[0] as second:
        fresh = second.seed
        assert (fresh != first.seed, second.progress) == (True, None)
        second.load_state_dict({name: value for name, value in state.items() if name != "seed"})
        assert second.seed == fresh
        second.load_state_dict(state)
        assert second.seed == first.seed


def test_a_seed_belongs_to_one_live_node(tmp_path):
    def resumed(name):
        (session := node(name=name)[0]).load_state_dict(state)
        return session

    with node()[0] as author:
        state = author.state_dict()
        with resumed("b") as beside_the_author:
            assert beside_the_author.seed != author.seed
    with resumed("b") as first, resumed("c") as second, resumed("a") as late_author:
        assert first.seed == author.seed not in (second.seed, late_author.seed)
    with resumed("d") as alone:
        assert alone.seed == author.seed
    assert [path.name for path in tmp_path.glob("run/seeds/*/*")] == ["d"]
    assert main(["verify", "run"]) == 0


def test_a_node_that_resumes_is_told_of_the_same_batches_if_the_other_lives():
    def repeat(name, resumes=True):
        session, _, events = node(name=name)
        if resumes:
            session.load_state_dict(state)
        worker_of(session).data_services.first_batches.add_digest("the same")
        return session, events

    first, _ = repeat("a", resumes=False)
    with first:
        until(Path("run/starts/000.json").exists)
        state = first.state_dict()
    second, unwarned = repeat("b")
    with second:
        until(Path("run/starts/001.json").exists)
        third, warned = repeat("c")
        with third:
            until(lambda: warned.of(SameBatches))
    assert ([event.other for event in warned.of(SameBatches)], unwarned.of(SameBatches)) == (
        ["b"],
        [],
    )


def test_a_replacement_goes_on_to_the_end_and_a_later_node_changes_nothing():
    first, w, _ = node(options(100))
    with first:
        assert train(first, w, 6) == [(n / 10, False) for n in range(1, 7)]
        state = first.state_dict()
    assert main(["fork", "run", "fork"]) == 0
    with node(run="fork")[0] as forked:
        forked.load_state_dict(state)
        assert forked.progress == 0.6
    second, final, _ = node(name="b")
    with second:
        assert train(second, final, 4) == [(0.7, False), (0.8, False), (0.9, False), (1, True)]
    third, w, events = node(name="c", restart=True)
    with third:
        assert (third.progress, third.stopping) == (1, True)
        train(third, w, 5)
    assert (third.samples_seen, w.tolist()) == (100, final.tolist())
    assert [event.state for event in events if event.level >= RunResumed.level] == ["finished"]
    assert main(["fork", "run", "longer", "--set", "total_samples=400"]) == 0
    with node(run="longer")[0] as longer:
        assert (longer.progress, longer.stopping) == (0.25, False)


def ranks_train():
    seen = []
    own = QUICK | {"group": dist.group.WORLD, "algorithm": options(300, 50)}
    with gm.Session(net(), store := gm.MemoryMailbox(), **own) as first:
        state = first.state_dict()
        while not first.stopping:
            first.step(samples=1, loss=len(seen))
            seen.append(first.progress)
    with gm.Session(net(), store, restart=True, **own) as second:
        assert second.stopping
        second.load_state_dict(state)
    return first.seed, second.seed, seen


def test_all_ranks_have_one_seed_and_one_progress():
    (seed, restored, seen), other = on_ranks(2, ranks_train)
    assert (seed, restored, seen) == other
    assert (restored, len(seen), seen[49], seen) == (seed, 150, 1 / 3, sorted(seen))


def test_a_node_is_told_if_an_idle_run_replaces_its_weights():
    def told(**arguments):
        session, _, events = node(**arguments)
        session.close()
        return [event.state for event in events.of(RunResumed)]

    session, w, events = node(options())
    with session:
        train(session, w, 4)
        assert told(name="b", value=50) == events.of(RunResumed) == []
    assert told(value=w[0]) == []
    with node(name="starts-too")[0]:
        assert told(value=50) == ["idle"]


@pytest.mark.full_size
def test_training_past_a_stop_draws_one_warning(capsys):
    with node(options(every=10))[0] as first:
        first.state_dict()  # or the run would count as a failed attempt
    main(["stop", "run", "--at-round", "1"])
    session, w, events = node()
    with session:
        train(session, w, 100)
        assert not events.of(StopIgnored)
        train(session, w, 150)
    assert events.of(StopIgnored) == [StopIgnored(steps=100)]
    session, _, events = node()
    session.close()
    assert [event.state for event in events.of(RunResumed)] == ["stopped"]
    assert main(["status", "run"]) == 0
    shown = capsys.readouterr().out
    assert "asked to stop after round 1, but continued" in shown
    assert "finished" in shown


def test_one_seed_draws_a_warning_unless_the_shards_differ():
    data = np.random.default_rng(0).normal(1, 1, (2, 1000, 8))

    def told(name, seed, shard):
        session, w, events = node(options(every=50), name=name)
        draw = np.random.default_rng(seed)
        with session:
            for _ in range(300):
                error = w - draw.choice(data[shard], 4)
                w -= 0.02 * error.mean(0)
                session.step(samples=4, loss=np.square(error).mean())
        return [event.other for event in events.of(SameBatches)]

    assert told("a", 0, 0) == told("b", 1, 0) == told("c", 0, 1) == []
    assert told("d", 0, 0) == ["a"]
