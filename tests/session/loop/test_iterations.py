"""``Session.steps``: a loop gets the run's step numbers."""

import threading
from concurrent.futures import ThreadPoolExecutor

import torch
from tests.session.loop.scripts import Script, commit, run_at, together, values

import gradientmail as gm


def test_a_lone_node_gets_every_number_and_random_batches_by_its_seed():
    def train(seed):
        script = Script(seed=seed)
        drawn = {}
        with script.session(gm.MemoryMailbox()) as session:
            for step in session.steps(20, every=7):
                drawn[step] = torch.rand(1).item()
                script.step()
        assert list(drawn) == list(range(20))
        assert all(script.rates)
        assert session.samples_seen == 20
        return set(drawn.values())

    assert train(0) == train(0)
    assert train(0).isdisjoint(train(1))


def test_a_loop_that_makes_all_its_steps_reports_the_run_as_finished():
    store = gm.MemoryMailbox()
    seen = []
    for script in Script(), Script():
        with script.session(store, restart=True, callbacks=[seen.append]) as session:
            for _ in session.steps(20, every=()):
                script.step()
    reasons = [event.reason for event in seen if isinstance(event, gm.events.Closed)]
    states = [event.state for event in seen if isinstance(event, gm.events.RunResumed)]
    assert (reasons, states) == (["finished", "finished"], ["finished"])


def test_two_nodes_miss_no_interval_and_hold_the_result_in_the_last_iteration():
    store = gm.MemoryMailbox()
    meeting = threading.Barrier(2, timeout=60)
    run = gm.DiLoCo(8, 2, overlap_steps=0, quorum_size=2, flush_on_close=True)

    def train(name, script):
        made = []
        with script.session(store, algorithm=run, learner_id=name) as session:
            batches = session.batches(script.loader)
            for step in session.steps(120, every=(25, 40)):
                if not made:
                    meeting.wait()
                made.append(step)
                before = values(script.model)
                script.step(next(batches))
                session.step(loss=1.0)
                after = values(script.model)
        return made, before, after

    with ThreadPoolExecutor() as threads:
        results = list(threads.map(train, "ab", [Script(), Script()]))
    assert sum(len(made) for made, *_ in results) < 160
    for made, before, after in results:
        assert made == sorted(set(made))
        assert {24, 25, 39, 40, 49, 50, 74, 75, 79, 80, 99, 100, 119} <= set(made)
        assert torch.equal(before, commit(store))
        assert torch.equal(after, before)


def test_a_late_node_uses_no_stale_rate():
    alone = Script()
    for _ in range(4):
        alone.epoch(alone.loader)
    script = Script()
    with script.session(run_at(30, 48, paces=(1,)), scheduler=script.scheduler) as session:
        for _ in session.steps(48, samples=8, every=()):
            script.step()
            script.scheduler.step()
    assert script.rates == alone.rates[30:]


def test_an_average_makes_up_for_a_billion_steps_at_once():
    store = run_at(10**9, 10**10)
    script = Script()
    saved = Script(seed=3).model
    before = values(saved)
    with script.session(store, ema=saved, ema_decay=0.5**1e-9) as session:
        assert next(session.steps(10**10, samples=8, every=())) == 10**9
    torch.testing.assert_close(values(saved), (before + commit(store)) / 2)


def test_an_average_that_is_a_fresh_copy_gets_the_runs_weights():
    store = run_at(1, 48)
    script = Script()
    with script.session(store, ema=script.average, ema_decay=0.9999) as session:
        next(session.steps(48, samples=8, every=()))
    assert torch.equal(values(script.average), commit(store))


def test_two_nodes_that_count_from_one_keep_the_schedule():
    def node(script, session, meet):
        rates = {}
        for step in session.steps(range(1, 49), every=()):
            meet()
            assert session.global_step == step - 1
            script.step()
            script.scheduler.step()
            assert session.global_step == step
            rates[step] = script.rates[-1]
        assert session.global_step == 48
        return rates

    alone = Script()
    for _ in range(4):
        alone.epoch(alone.loader)
    for rates in together(node, Script(), Script(), scheduler=lambda script: script.scheduler):
        assert rates.pop(48) == 0
        assert rates == {step: alone.rates[step - 1] for step in rates}
        assert len(rates) < 32
