"""``Session.epochs`` and ``global_step``: the session hands out the script's counters."""

import itertools
import math
import signal
import time
from collections import Counter

import pytest
import torch
from tests.session.loop.scripts import ROWS, Script, commit, run_at, together, values
from tests.session.ranks.launch import on_ranks
from torch.optim.lr_scheduler import ExponentialLR, LambdaLR
from torch.utils.data import DataLoader, DistributedSampler

import gradientmail as gm
from gradientmail.commands import main


def plain_rates(**options):
    script = Script(**options)
    for _ in range(4):
        script.epoch(script.loader)
    return script.rates


def train(script, session, total=4):
    """Return the epochs that the script gets, and the run's step after each."""
    loader = session.shard(script.loader)
    steps = {}
    for epoch in session.epochs(total):
        script.epoch(loader)
        steps[epoch] = session.global_step
    return steps


def with_sgd(script, rate=0.08):
    script.optimizer = torch.optim.SGD(script.model.parameters(), lr=rate)
    return script


@pytest.mark.parametrize("first", [0, 1])
@pytest.mark.parametrize("accumulation", [1, 5])
def test_a_lone_node_gets_every_epoch_and_counts_its_steps(first, accumulation):
    store = gm.MemoryMailbox()
    script = Script(accumulation=accumulation)
    session = script.session(store, scheduler=script.scheduler)
    assert session.global_step == 0
    steps = train(script, session, range(first, first + 4))
    assert steps == {first + done: (done + 1) * (12 // accumulation) for done in range(4)}
    assert script.rates == plain_rates(accumulation=accumulation)
    assert torch.equal(values(script.model), commit(store))
    assert (session.progress, script.cautions()) == (1, [])


def test_a_late_node_gets_only_the_remaining_epochs_at_their_rates():
    script = Script()
    steps = train(script, script.session(run_at(30, 48, paces=(1,)), scheduler=script.scheduler))
    assert steps == {2: 36, 3: 48}
    assert script.rates == plain_rates()[30:]
    assert script.cautions() == []


@pytest.mark.parametrize("saved_at", [12, 24, 30, 33])
def test_a_script_that_resumes_needs_no_range(saved_at):
    script = Script()
    for _ in range(saved_at):
        script.step()
        script.scheduler.step()
    script.rates.clear()
    train(script, script.session(run_at(30, 48, paces=(1,)), scheduler=script.scheduler))
    assert script.rates == plain_rates()[30:]


@pytest.mark.parametrize(("saved_after", "halvings"), [(0, [2, 3]), (1, [2, 3]), (3, [3, 3])])
def test_a_scheduler_by_epochs_is_advanced_over_the_missed_ones(saved_after, halvings):
    script = with_sgd(Script())
    scheduler = ExponentialLR(script.optimizer, 0.5)
    for _ in range(saved_after):
        script.step()
        scheduler.step()
    script.rates.clear()
    session = script.session(run_at(30, 48, paces=(0,)), scheduler=scheduler)
    loader = session.shard(script.loader)
    for _ in session.epochs(4):
        for rows in loader:
            script.step(rows)
        scheduler.step()
    third, fourth = (0.08 / 2**count for count in halvings)
    assert script.rates == [third] * 6 + [fourth] * 12
    assert script.cautions() == []


@pytest.mark.parametrize("kind", [torch.optim.Rprop, torch.optim.SGD])
@pytest.mark.parametrize("loop", ["epochs", "steps"])
def test_at_a_finished_run_the_last_iteration_holds_the_result(kind, loop):
    """Rprop moves the weights at any learning rate."""
    store = run_at(48, 48)
    script = Script()
    script.optimizer = kind(script.model.parameters())
    script.step()
    session = script.session(store, restart=True)
    held = {}
    if loop == "steps":
        for step in session.steps(48, samples=8, every=()):
            script.step()
            held[step] = values(script.model)
    else:
        loader = session.shard(script.loader)
        for epoch in session.epochs(4):
            for rows in loader:
                script.step(rows)
            held[epoch] = values(script.model)
    assert list(held) == [47 if loop == "steps" else 3]
    assert torch.equal(*held.values(), commit(store))


def test_a_finished_job_starts_again_from_its_last_checkpoint():
    store = gm.MemoryMailbox()
    script = Script()
    session = script.session(store, scheduler=script.scheduler)
    before = session.state_dict()
    train(script, session)
    result = values(script.model)
    states = before, session.state_dict()
    session = script.session(store, scheduler=script.scheduler, restart=True)
    for state in states:
        session.load_state_dict(state)
    assert train(script, session) == {3: 48}
    assert torch.equal(values(script.model), result)


@pytest.mark.parametrize("change", ["epochs", "data", "rate", "batch size"])
def test_a_finished_run_refuses_another_job_before_its_first_epoch(change):
    store = gm.MemoryMailbox()
    first = Script()
    train(first, first.session(store))
    script = Script()
    if change == "rate":
        script.optimizer.defaults["lr"] *= 2
    rows = ROWS[:48] if change in ("epochs", "data") else ROWS
    script.loader = DataLoader(rows, 4 if change == "batch size" else 8)
    session = script.session(store, restart=True)
    loader = session.shard(script.loader)
    epochs = session.epochs(8 if change == "epochs" else 4)
    if change == "batch size":  # each node may have its own
        assert (next(epochs), len(loader)) == (3, 24)
        session.close()
    else:
        with pytest.raises(gm.RunConfigMismatch, match="another job"):
            next(epochs)


@pytest.mark.parametrize("is_late", [False, True])
def test_each_epoch_may_have_a_new_loader_of_another_length(is_late):
    store = run_at(24, 48) if is_late else gm.MemoryMailbox()
    script = Script()
    session = script.session(store)
    trained = {}
    for epoch in session.epochs(4):
        loader = session.shard(DataLoader(ROWS, 8 * (1 + epoch % 2)))
        trained[epoch] = [rows for rows in loader if not script.step(rows)]
    assert list(trained) == ([2, 3] if is_late else [0, 1, 2, 3])
    assert all(torch.equal(torch.cat(batches), ROWS) for batches in trained.values())
    assert (session.algorithm.total_samples, session.samples_seen) == (384, 384)


def test_a_session_that_is_used_before_its_first_loader_still_gets_a_length():
    script = Script()
    session = script.session(gm.MemoryMailbox())
    progress = []
    for _ in session.epochs(4):
        progress.append(session.progress)
        for rows in session.shard(script.loader):
            script.step(rows)
    assert progress == pytest.approx([0, 0.25, 0.5, 0.75])
    assert (len(script.rates), session.progress) == (48, 1)


@pytest.mark.parametrize("signal_of_evaluation", ["eval", "no_grad", "after training"])
def test_an_evaluation_gets_the_whole_loader_and_leaves_the_order_alone(signal_of_evaluation):
    def node(script, session, meet):
        loader = session.shard(DataLoader(range(96), 4, shuffle=True))
        trained = []
        evaluated = []
        for _ in session.epochs(6):
            meet()
            script.model.train(signal_of_evaluation != "eval")
            if signal_of_evaluation != "after training":
                with torch.set_grad_enabled(signal_of_evaluation != "no_grad"):
                    evaluated.append(torch.cat(list(loader)).tolist())
            script.model.train()
            for numbers in loader:
                script.step(ROWS[numbers])
                trained += numbers.tolist()
            if signal_of_evaluation == "after training":
                evaluated.append(torch.cat(list(loader)).tolist())
        assert all(sorted(seen) == list(range(96)) for seen in evaluated)
        return trained

    visits = Counter(itertools.chain(*together(node, Script(), Script())))
    assert len(visits) == 96
    assert min(visits.values()) >= 5
    assert sum(visits.values()) == pytest.approx(6 * 96, rel=0.08)


def test_a_script_that_trains_in_eval_mode_reads_its_data_as_without_a_session():
    script = Script()
    script.model.eval()
    session = script.session(gm.MemoryMailbox())
    loader = session.shard(script.loader)
    trained = [rows for _ in session.epochs(3) for rows in loader if not script.step(rows)]
    assert torch.equal(torch.cat(trained), ROWS.repeat(3, 1))
    assert (session.global_step, session.samples_seen) == (36, 288)


def test_a_look_at_a_batch_uses_up_no_data():
    script = Script()
    session = script.session(gm.MemoryMailbox())
    loader = session.shard(script.loader)
    trained = []
    for _ in session.epochs(2):
        kept = iter(loader)
        next(kept)
        for rows in loader:
            next(iter(loader))
            script.step(rows)
            trained.append(rows)
    assert torch.equal(torch.cat(trained), ROWS.repeat(2, 1))
    assert (session.global_step, session.samples_seen) == (24, 192)


def test_two_sharded_loaders_stay_matched_in_a_zip():
    def node(script, session, meet):
        first, second = (session.shard(DataLoader(range(at, at + 96), 4)) for at in (0, 100))
        for _ in session.epochs(3):
            meet()
            for numbers, others in zip(first, second, strict=False):
                assert torch.equal(numbers + 100, others)
                script.step(ROWS[numbers])
        return len(script.rates)

    assert sum(together(node, Script(), Script())) == pytest.approx(72, abs=8)


def linear(script, steps):
    return LambdaLR(with_sgd(script).optimizer, lambda step: 1 - step / steps)


def rates_by_step(script, session, meet, epochs, batches=lambda loader: loader):
    """Train with the script's scheduler. Returns the rate of each step that has one."""
    loader = session.shard(script.loader)
    rates = {}
    for _ in session.epochs(epochs):
        meet()
        for rows in batches(loader):
            step = session.global_step
            script.step(rows)
            script.scheduler.step()
            if script.rates[-1]:
                rates[step] = script.rates[-1]
    return rates, values(script.model)


def check_shared(results, steps):
    """Each node has made about half of the ``steps`` of ``linear``, and holds the same model."""
    for rates, _ in results:
        assert rates == pytest.approx({step: 0.08 * (1 - step / steps) for step in rates})
        assert len(rates) == pytest.approx(steps / 2, rel=0.15)
        assert max(rates) > 0.9 * steps
    assert torch.equal(results[0][1], results[1][1])


@pytest.mark.parametrize("batches", [1, 2])
def test_nodes_share_epochs_of_one_or_two_steps(batches):
    scripts = [Script(batch_size=96 // batches) for _ in range(2)]
    for script in scripts:
        script.scheduler = linear(script, 80)
    results = together(
        lambda *node: rates_by_step(*node, epochs=80 // batches),
        *scripts,
        scheduler=lambda script: script.scheduler,
    )
    check_shared(results, 80)


def with_break(loader):
    for index, rows in enumerate(loader):
        if index == 8:
            break
        yield rows


def capped(script, session, cap, *, leaves_at=None):
    """Train on 8 batches in each of 6 epochs, and return the epochs that the script gets."""
    loader = session.shard(script.loader)
    epochs = []
    for epoch in session.epochs(6):
        if epoch == leaves_at:
            break
        epochs.append(epoch)
        for rows in cap(loader):
            script.step(rows)
            script.scheduler.step()
    return epochs


def test_a_node_that_leaves_its_epochs_early_cannot_join_another():
    store = gm.MemoryMailbox()
    first, second = Script(batch_size=2), Script(batch_size=2)
    first.scheduler, second.scheduler = linear(first, 48), linear(second, 48)
    with first.session(
        store, scheduler=first.scheduler, learner_id="a", lease_every=0.2
    ) as session:
        loader = session.shard(first.loader)
        next(iter(session.epochs(6)))
        with (
            pytest.raises(RuntimeError, match="max_steps"),
            second.session(store, scheduler=second.scheduler, learner_id="b") as other,
        ):
            capped(second, other, with_break)
    assert (len(second.rates), len(loader)) == (8, 48)


@pytest.mark.parametrize("cap", [with_break, lambda loader: itertools.islice(loader, 8)])
def test_a_lone_node_that_leaves_its_epochs_early_keeps_its_schedule_over_a_restart(cap):
    store = gm.MemoryMailbox()
    epochs = []
    rates = []
    for leaves_at in (4, None):
        script = Script(batch_size=2)
        script.scheduler = linear(script, 48)
        with script.session(store, scheduler=script.scheduler) as session:
            epochs += capped(script, session, cap, leaves_at=leaves_at)
        rates += script.rates
        assert script.cautions() == ["left epoch"]
    assert epochs == [0, 1, 2, 3, 4, 5]
    assert rates == pytest.approx([0.08 * (1 - step / 48) for step in range(48)])
    assert (session.global_step, session.progress) == (48, 1)


def test_one_epoch_that_is_left_early_does_not_shorten_the_others():
    script = Script()
    session = script.session(gm.MemoryMailbox())
    loader = session.shard(script.loader)
    counts = [
        len([script.step(rows) for rows in itertools.islice(loader, None if epoch else 3)])
        for epoch in session.epochs(3)
    ]
    assert (counts, session.progress) == ([3, 12, 12], 1)


@pytest.mark.parametrize("is_fused", [False, True])
@pytest.mark.parametrize("steps_scheduler", ["always", "after an update"])
@pytest.mark.filterwarnings("ignore:Detected call of")
def test_a_scalers_first_skips_do_not_mislead_a_late_node(is_fused, steps_scheduler):
    script = Script()
    script.optimizer = torch.optim.AdamW(script.model.parameters(), 0.08, fused=is_fused)
    scheduler = LambdaLR(script.optimizer, lambda step: 1 - step / 48)
    scaler = torch.amp.GradScaler("cpu")
    session = script.session(run_at(30, 48, paces=(1,)), scheduler=scheduler)
    loader = session.shard(script.loader)
    tries = itertools.count()
    rates = {}
    for _ in session.epochs(4):
        for rows in loader:
            overflows = next(tries) < 4
            rates[session.global_step] = scheduler.get_last_lr()[0]
            scaler.scale(script.loss(rows) * (math.inf if overflows else 1)).backward()
            scaler.step(script.optimizer)
            scaler.update()
            script.optimizer.zero_grad()
            if steps_scheduler == "always" or not overflows:
                scheduler.step()
    assert rates == pytest.approx({step: 0.08 * (1 - step / 48) for step in range(30, 48)})
    assert script.cautions() == []


def test_a_late_node_learns_the_accumulation_from_the_run():
    store = gm.MemoryMailbox()
    firsts = []
    for _ in range(2):
        script = Script(batch_size=2, accumulation=4)
        with script.session(store, scheduler=script.scheduler) as session:
            loader = session.shard(script.loader)
            for _ in session.epochs(4):
                firsts.append(session.global_step)
                script.epoch(loader)
                break
    assert firsts == [0, 12]


def test_each_named_data_set_is_read_for_all_epochs():
    """One node has three times the data of the other. Both get the final model."""

    def node(script, session, meet):
        loader = session.shard(DataLoader(script.rows, 32, shuffle=True), deal=str(script.rows))
        trained = Counter()
        for _ in session.epochs(5):
            meet()
            for numbers in loader:
                script.step(ROWS[numbers % 96])
                trained.update(numbers.tolist())
                time.sleep(0.04)  # or the reports lag by a fifth of the job
                if session.rounds_seen < 3:  # until each has seen the other's name
                    time.sleep(0.2)
        return trained, values(script.model), session.progress

    scripts = Script(), Script()
    scripts[0].rows = range(192)
    scripts[1].rows = range(192, 768)
    (small, first, progress), (large, second, _) = together(
        node, *scripts, algorithm=gm.DiLoCo.auto()
    )
    visits = small + large
    assert (len(visits), min(visits.values())) == (768, 5)
    assert visits.total() < 768 * 8  # the nodes repeat some during the last rounds
    assert torch.equal(first, second)
    assert progress == 1


def test_end_run_gives_all_nodes_a_last_epoch_with_one_model():
    def node(script, session, meet):
        loader = session.shard(script.loader)
        saved = {}
        for epoch in session.epochs(10**6):
            meet()
            for rows in loader:
                script.step(rows)
            saved[epoch] = values(script.model)
            if epoch == 2 and session.learner_id == "a":
                session.end_run()
        assert session.global_step < 100
        return saved

    first, second = together(node, Script(), Script())
    assert list(first) == [0, 1, 2, 10**6 - 1]
    assert torch.equal(first[10**6 - 1], second[10**6 - 1])


def test_a_break_is_an_early_stop_and_no_problem(tmp_path):
    script = Script()
    with script.session(tmp_path, scheduler=script.scheduler) as session:
        loader = session.shard(script.loader)
        for _ in session.epochs(4):
            script.epoch(loader)
            break
    assert [event for event in script.events if isinstance(event, gm.events.RunUnfinished)] == []
    assert script.cautions() == []
    assert (script.events[-1].reason, session.progress) == ("early", 0.25)
    assert main(["status", str(tmp_path)]) == 0


@pytest.mark.parametrize("by_signal", [False, True])
def test_a_stop_without_a_with_block_keeps_the_steps(by_signal, tmp_path):
    script = Script()
    session = script.session(tmp_path, stop_on=[signal.SIGTERM])
    loader = session.shard(script.loader)
    status = None
    try:
        for epoch in session.epochs(10**6):
            for rows in loader:
                script.step(rows)
            if epoch == 0 and by_signal:
                signal.raise_signal(signal.SIGTERM)
            elif epoch == 0:
                main(["stop", str(tmp_path)])
    except SystemExit as error:
        status = error.code
    assert status == (143 if by_signal else None)
    assert session.samples_seen == 8 * len(script.rates)
    assert torch.equal(values(script.model), commit(tmp_path))
    assert signal.getsignal(signal.SIGTERM) == signal.SIG_DFL


def test_a_loop_that_is_run_again_after_an_exception_continues():
    script = Script()
    session = script.session(gm.MemoryMailbox(), scheduler=script.scheduler)
    loader = session.shard(script.loader)

    def cell():
        for _ in session.epochs(4):
            for rows in loader:
                if len(script.rates) == 17 and not failures:
                    failures.append(rows)
                    raise KeyboardInterrupt
                script.step(rows)
                script.scheduler.step()

    failures = []
    with pytest.raises(KeyboardInterrupt):
        cell()
    cell()
    assert (script.rates, session.samples_seen) == (plain_rates(), 384)


def test_a_stateful_loader_of_a_late_node_keeps_its_position():
    class Stateful(DataLoader):
        position = 0

        def state_dict(self):
            return {"position": self.position}

        def load_state_dict(self, state):
            self.position = state["position"]

        def __iter__(self):
            for batch in itertools.islice(super().__iter__(), self.position, None):
                self.position += 1
                yield batch
            self.position = 0

    script = Script(epochs=1)
    loader = Stateful(range(96), 8)
    loader.load_state_dict({"position": 7})
    session = script.session(run_at(7, 12, paces=(1,)), scheduler=script.scheduler)
    loader = session.shard(loader)
    trained = []
    for _ in session.epochs(1):
        for numbers in loader:
            script.step(ROWS[numbers])
            script.scheduler.step()
            trained += numbers.tolist() if script.rates[-1] else []
    assert trained == list(range(56, 96))


def rank_trains(folder):
    script = Script()
    script.model = torch.nn.parallel.DistributedDataParallel(script.model)
    session = script.session(folder, scheduler=script.scheduler)
    session.load_state_dict({})
    steps = {}
    for epoch in session.epochs(4):
        script.epoch(session.shard(DataLoader(ROWS, 4, sampler=DistributedSampler(ROWS))))
        steps[epoch] = session.global_step
    return steps, script.rates, values(script.model).tolist()


def test_the_ranks_of_ddp_get_the_same_epochs_and_steps(tmp_path):
    run_at(30, 48, store=tmp_path, paces=(1,))
    first, second = on_ranks(2, rank_trains, tmp_path)
    rates = plain_rates()[30:]
    assert first == second == ({2: 36, 3: 48}, rates, commit(tmp_path).tolist())


@pytest.mark.parametrize("mistake", ["no epochs", "no shard"])
def test_a_loop_that_lacks_a_part_is_refused(mistake):
    script = Script()
    mistakes = {
        "no epochs": lambda: script.epoch(session.shard(script.loader)),
        "no shard": lambda: [script.epoch(script.loader) for _ in session.epochs(2)],
    }
    refusal = pytest.raises((RuntimeError, TypeError), match=r"session\.(epochs|shard)")
    with refusal, script.session(gm.MemoryMailbox()) as session:
        mistakes[mistake]()
