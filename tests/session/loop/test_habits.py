"""A ported script does on any number of nodes what it does without a session.

``habits.py`` composes the scripts. Each check runs one as the plain script and as nodes, and
compares the learning rate at each global step, the examples trained on, and the saved models.
"""

import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import lru_cache
from itertools import pairwise

import pytest
import torch
from hypothesis import given, settings
from tests.session.loop.habits import EPOCH_TURN, TURN, Habits, Handover, Process, all_habits

import gradientmail as gm
from gradientmail.session.session import worker_of

pytestmark = [
    pytest.mark.filterwarnings("ignore:Detected call of", "ignore:Seems like"),
    pytest.mark.filterwarnings("ignore:The epoch parameter"),  # SequentialLR of PyTorch 2.4
    pytest.mark.usefixtures("patient_sessions", "one_closer"),
]

SYNC_EVERY = 3
"""The sync interval of nodes that train at the same time."""
LONE_SYNC_EVERY = 8


def run_on(store, process, name, nodes=1):
    """Run the script as a node. A round waits for all ``nodes``, so they keep one pace."""
    process.has_company = process.is_late or nodes > 1
    pace = {
        "sync_every": SYNC_EVERY if nodes > 1 else LONE_SYNC_EVERY,
        "fragments": 1,
        "overlap_steps": 0,
        "quorum_size": nodes,
    }
    # With this outer step, a lone node's commits are its own weights, as they are by default.
    plain_step = {"outer_lr": 1, "outer_momentum": 0, "momentum_warmup": 0}
    algorithm = gm.DiLoCo(**pace, flush_on_close=True, **plain_step)
    if process.habits.has_defaults:
        algorithm = gm.DiLoCo.auto(**pace)
    session = gm.Session(
        process.model,
        store,
        optimizer=process.optimizer,
        scheduler=process.schedulers,
        manual_lr=process.habits.schedule == "by hand",
        algorithm=algorithm,
        learner_id=name,
        restart=True,
        callbacks=[process.events.append],
        poll_interval=0.01,
    )
    try:
        return process.run(session)
    finally:
        process.result = process.weights()
        session.close()


def committed(store):
    process = Process(Habits())
    gm.align(process.model, store)
    return process.weights()


@lru_cache(4)
def plain_run(habits):
    """The script without a session."""
    return Process(habits).run()


def trained(process):
    """The updates that were not idle."""
    return [update for update in process.updates if update.rate]


def known(habits, process):
    """The updates that were not idle, and whose global step the node could know."""
    return [update for update in trained(process) if is_step_known(habits, process, update)]


def unevenness(habits, processes):
    """How much more often one example was trained on than another."""
    counts = Counter(number for each in processes for batch in each.examples for number in batch)
    visits = [counts[number] for number in range(habits.examples - habits.has_short_batch)]
    dropped = habits.epochs if habits.has_short_batch and habits.shuffles else 0  # any example
    return max(visits) - min(visits) - dropped


def drift(habits, process, update=None):
    """By how many steps a node may be ahead, if the script leaves each pass at a short batch.

    That batch goes to one node. Until another hears of it, it counts it as a step of each epoch.
    """
    update = update or (process.updates[-1] if process.updates else None)
    is_unaware = habits.has_short_batch and process.has_company and update and not update.knows_drop
    return update.epoch + 1 if is_unaware else 0


def lateness(habits, process, processes, unit, turn):
    """By how many steps or epochs a node may have a turn late: those that it has skipped there.

    A node that has started after the turn may have it from any other.
    """
    made = [[getattr(update, unit) for update in known(habits, each)] for each in processes]
    own = made[processes.index(process)]
    witnesses = [own] if min(own, default=turn) < turn else made
    return (
        max(min((each for each in seen if each >= turn), default=turn) for seen in witnesses) - turn
    )


# What holds for each node


def check_node(habits, process, processes):
    everything = list(range(habits.examples))
    assert all(seen == everything for seen in process.evaluations), "an evaluation is partial"
    check_cautions(habits, process)
    check_rates(habits, process, processes)


def check_cautions(habits, process):
    expected = {
        "left epoch": habits.is_capped or habits.spared_steps or process.has_left,
        "position": habits.crashes,
        "untrained": not trained(process),
    }
    kinds = gm.events.LoopCaution, gm.events.JobCaution
    subjects = [event.subject for event in process.events if isinstance(event, kinds)]
    assert all(map(expected.get, subjects)), f"a correct port is warned: {subjects}"


def check_rates(habits, process, processes):
    """Each update has the rate that the plain script has at its global step, and in its epoch."""
    plain = plain_run(replace(habits, overflows=(), missed_calls=(), stop="never"))
    planned = {(update.step, update.repeat): update for update in plain.updates}
    restored = process.restored or {"schedule": 0, "epochs": 0}

    def epoch_factor(epoch):
        if habits.schedule != "epoch turns":
            return 0.7**epoch if habits.has_epoch_scheduler else 1
        return (0.1 + 0.9 * min(epoch / EPOCH_TURN, 1)) * 0.7 ** max(epoch - EPOCH_TURN, 0)

    def rates_at(step, update):
        """A checkpoint that is ahead of the run waits for it, or goes back."""
        for theirs in (planned[step, update.repeat], planned[max(step, ahead), update.repeat]):
            epoch = max(update.epoch, restored["epochs"])
            for late in range(late_epochs + 1):
                yield theirs.rate * epoch_factor(max(epoch - late, 0)) / epoch_factor(theirs.epoch)

    has_turns = habits.schedule == "turns"
    late_steps = has_turns * lateness(habits, process, processes, "step", TURN)
    has_epoch_turns = habits.schedule == "epoch turns"
    late_epochs = has_epoch_turns * lateness(habits, process, processes, "epoch", EPOCH_TURN)
    ahead = min(restored["schedule"], habits.steps - 1)
    updates = known(habits, process)
    firsts = [update for update in updates if not update.repeat]
    # At the job's end, a node repeats its last step for those that the run lacks.
    before_end = [update for update in firsts if update.step < habits.steps - 2]
    grows = (new.step + drift(habits, process, old) > old.step for old, new in pairwise(before_end))
    assert all(grows), f"the global step does not grow: {[update.step for update in firsts]}"
    reached = 0
    for update in updates if are_calls_clear(habits, processes) else ():
        # A scheduler may be left alone in a skipped step, on this node or on the one before it.
        held = len(habits.left_out_calls) * (1 + process.is_late) + late_steps
        # A pass that is left right after a skipped step seems not to have used its last batch.
        hidden = update.last_skips * habits.is_capped + update.unseen_skips
        # Without a record, a node that starts after the turn takes the decay to run from step 0.
        early = TURN * (has_turns and updates[0].step >= TURN and not update.has_records)
        off = drift(habits, process, update)
        if off:  # a scheduler that was ahead waits
            reached = update.step
        if update.step + hidden < habits.steps:
            last = min(max(update.step + hidden + early, reached), habits.steps - 1)
            near = range(max(update.step - held, 0), last + 1)
            expected = [rate for step in near for rate in rates_at(step, update)]
            assert update.rate in map(pytest.approx, expected), f"rate: {update}, not {expected}"
        else:  # nodes cannot foresee the script's own limits
            assert habits.is_capped or habits.spared_steps or off, f"past the end: {update}"


def are_calls_clear(habits, processes):
    """In epochs of one step, a node that sees a missed call first takes the others for epochs'."""
    missed = habits.left_out_calls.intersection(habits.missed_calls)
    has_missed = any(each.has_company and missed & {*range(each.tries)} for each in processes)
    return not (has_missed and habits.steps_on_rest and habits.epoch_steps == 1)


def is_step_known(habits, process, update):
    """A node cannot tell accumulated batches from skipped steps until it has made two in a row."""
    if habits.steps_on_rest or not (habits.has_epochs or habits.has_global_counter):
        return True
    carries = (
        habits.has_epochs and habits.has_global_counter and habits.batches % habits.accumulation
    )
    if carries and process.has_company and update.epoch and not update.knows_carry:
        return False  # its own steps may all have been within one epoch
    if not update.tries:
        return habits.accumulation == 1 or (habits.has_epochs and not process.is_late)
    idle = {each.tries for each in process.updates if not each.rate}
    made = [step for step in range(update.tries) if step not in {*habits.overflows, *idle}]
    if habits.has_epochs and not process.is_late:
        made.append(-1)  # the job's start is as good as a step
    return any(step - 1 in made for step in made)


# What holds for the run


def check_run(habits, store, processes, *, fewer, more):
    """All nodes together make the plain script's steps, or this many ``fewer`` or ``more``."""
    for process in processes:
        check_node(habits, process, processes)
    if habits.stop == "never":
        excess = sum(each.steps for each in processes) - plain_run(habits).steps
        for each in processes:  # it may make a step in the place of an unknown short batch
            more += len({update.epoch for update in each.updates if drift(habits, each, update)})
        assert -fewer <= excess <= more, f"number of steps: {excess:+}, not {-fewer} to {more}"
    for process in processes:
        is_open = habits.may_leave_run_open and process.session.progress < 1
        if process.updates and not (habits.stop == "break" or process.has_left or is_open):
            check_result(habits, store, process)


def check_result(habits, store, process):
    result = committed(store)
    assert torch.equal(process.result, result), "the node ends without the run's result"
    if habits.stop == "never":
        assert process.session.progress == 1, "the run is not finished"
        if process.checkpoint and process.has_read_last_pass:
            saved = process.checkpoint["weights"]
            assert torch.allclose(saved, result, atol=1e-6), "the loop saves another model"


def check_last_step(habits, process, *, fewer=0):
    """At its end, a node is at the plain script's last step."""
    if habits.stop != "never" or process.skips or not process.has_read_last_pass:
        return
    if habits.has_global_counter:  # a node that has not seen batches carried over leaves them out
        fewer += habits.epochs
    if process.updates and is_step_known(habits, process, process.updates[-1]):
        excess = process.session.global_step - habits.steps
        assert -fewer <= excess <= drift(habits, process), f"last step: {excess:+}"


# The ways to run a script


def check_alone(habits):
    """One node does exactly what the plain script does."""
    plain = plain_run(habits)
    store = gm.MemoryMailbox()
    node = run_on(store, Process(habits), "a")
    # If a script leaves a pass after a batch without a step, that batch looks unused.
    hides_batch = habits.is_capped and bool(habits.batches % habits.accumulation or node.last_skips)
    # A skipped step shows only with the next batch, which is too late for a limit on the step.
    misses_limit = bool(habits.spared_steps) and habits.steps - 1 in habits.overflows
    check_run(habits, store, [node], fewer=hides_batch, more=misses_limit)
    if misses_limit:
        return
    check_last_step(habits, node)
    if habits.stop == "end_run" and not habits.has_epochs and node.has_ended_in_skip:
        assert node.steps <= plain.steps + 1, "the run's end shows with the next step"
        return
    assert unevenness(habits, [node]) <= 1 + hides_batch, "the data is read unevenly"
    is_exact = all(is_step_known(habits, node, each) for each in node.updates)
    if hides_batch or (habits.schedule == "by hand" and (node.last_skips or not is_exact)):
        return
    assert [each.rate for each in trained(node)] == [each.rate for each in plain.updates], "rates"
    assert len(node.examples) == len(plain.examples), "number of batches"
    if not (habits.shuffles or habits.is_capped):  # otherwise the run has an order of its own
        assert node.examples == plain.examples, "examples"
        assert torch.allclose(node.result, plain.weights(), atol=1e-5), "weights"


def has_reached_handover(process):
    return process.updates and process.tries >= process.habits.handover * process.habits.steps


def can_resume(habits, checkpoint):
    """No epoch count may be far ahead of the run, as it is if that has not heard of the cap."""
    if checkpoint is None:
        return False
    if not habits.is_capped or checkpoint["epochs"] >= 3:
        return True
    restores_two_epochs = checkpoint["epochs"] == 2 and habits.has_epoch_scheduler
    return not (habits.resumes_range or restores_two_epochs)


def check_in_turn(habits):
    """One node leaves, and another continues the run, perhaps from its checkpoint."""

    def leave(process):
        may_leave = not habits.crashes or process.session.rounds_seen >= 0
        if may_leave and has_reached_handover(process):
            raise Handover

    store = gm.MemoryMailbox()
    first = run_on(store, Process(habits, before_batch=leave), "a")
    second = Process(habits, is_late=True)
    if habits.resumes != "no" and can_resume(habits, first.checkpoint):
        second.load(first.checkpoint)
    run_on(store, second, "a" if second.restored else "b")

    # Either may miss or repeat a partial step, and those that its scaler has skipped.
    fewer = more = (habits.accumulation > 1) + first.skips + second.skips
    if not habits.has_epochs and first.has_left and first.tries == habits.steps - 1:
        fewer += 1  # the last step number only closes the job
    if habits.crashes:
        more += LONE_SYNC_EVERY
    if habits.is_capped:
        more += 2 * habits.epoch_steps
        if first.epochs == [0, 1] and habits.epochs == 2 and not habits.crashes:
            fewer += habits.epoch_steps  # with the cap still unknown, its ``break`` looks like one
    check_run(habits, store, [first, second], fewer=fewer, more=more)
    check_last_step(habits, second)
    gaps = [habits.crashes, habits.is_capped, first.skips, second.skips, not habits.has_epochs]
    batches = len(first.examples) + len(second.examples)
    gaps.append(batches > len(plain_run(habits).examples))  # those past the data's end are random
    most = 1 + sum(map(bool, gaps)) * (1 + habits.shuffles)
    assert unevenness(habits, [first, second]) <= most, "the data is read unevenly"


def run_together(habits, store, *, is_late):
    """Run several nodes at once. If the others are late, the first begins alone.

    Returns None if the job has failed because the scalers have skipped all of its steps.
    """
    may_start = threading.Event()
    has_ended = threading.Event()
    have_met = set()
    failures = []

    def wait_until(condition):
        while not (condition() or has_ended.is_set()):
            time.sleep(0.005)

    def meet(process):
        """Wait once, until each node has seen all others."""
        is_due = not is_late or process.is_late or has_reached_handover(process)
        # In a job of one step number, a node may wait for the others' rounds before its batch.
        if is_due and process not in have_met and (habits.has_epochs or habits.steps > 1):
            may_start.set()
            worker = worker_of(process.session)
            wait_until(lambda: worker.run_state.live == habits.nodes or worker.run_state.stopping)
            have_met.add(process)
            wait_until(lambda: len(have_met) == habits.nodes)

    def node(name):
        process = Process(habits, before_batch=meet, is_late=is_late and name != "a")
        if process.is_late:
            may_start.wait()
        try:
            return run_on(store, process, name, habits.nodes)
        except gm.TrainingIncomplete as error:
            failures.append(error)
            return process
        finally:
            may_start.set()
            has_ended.set()

    with ThreadPoolExecutor(habits.nodes) as threads:
        processes = list(threads.map(node, "abc"[: habits.nodes]))
    if failures and any(map(trained, processes)):
        raise failures[0]
    return None if failures else processes


def check_together(habits, *, is_late=False):
    """Several nodes share the steps and the data, and end with one model."""
    store = gm.MemoryMailbox()
    habits = replace(habits, cap="none")  # nodes that share a run refuse it
    processes = run_together(habits, store, is_late=is_late)
    if processes is None:
        return

    lag = habits.nodes * (SYNC_EVERY + 1)
    more = lag + habits.nodes * len(habits.overflows)
    # Nodes make only whole steps of an epoch's batches. Of step numbers, the last is idle.
    loader_lengths = habits.batches, habits.batches + habits.has_short_batch
    has_rest = any(length % habits.accumulation for length in loader_lengths)
    fewer = habits.epochs * has_rest if habits.has_epochs else 1
    fewer += sum(min(process.blind_steps, 1) for process in processes)
    check_run(habits, store, processes, fewer=fewer, more=more)
    for process in processes:  # one may end the run before the others have seen its last steps
        if habits.accumulation == 1 or habits.steps > 2 * habits.nodes:  # else it is never learned
            check_last_step(habits, process, fewer=fewer + lag)

    # Nodes claim several batches at a time, so how evenly they cover a tiny data set is chance.
    seen = [{number for batch in each.examples for number in batch} for each in processes]
    if habits.examples > 60 and all(0 < len(own) < habits.examples / 2 for own in seen):
        assert len(set.union(*seen)) > max(map(len, seen)), "the nodes read the same examples"


def check_late(habits):
    """Nodes join one that has begun alone, unless it would be done before it hears of them."""
    check_together(habits, is_late=(1 - habits.handover) * habits.steps > 5)


@pytest.mark.parametrize("check", [check_alone, check_in_turn, check_together, check_late])
@pytest.mark.timeout(900)  # at full size, it runs 400 scripts
def test_a_script_of_any_habits_does_what_the_plain_one_does(check, sized):
    @settings(max_examples=sized(40, 400))
    @given(all_habits())
    def holds(habits):
        check(habits)

    holds()


@pytest.mark.parametrize(("overflows", "cap"), [((0,), "break after"), ((0, 1, 2), "break before")])
def test_a_late_nodes_first_epoch_counts_also_if_a_scaler_skips_in_it(overflows, cap):
    check_in_turn(Habits(accumulation=2, overflows=overflows, schedule="per epoch", cap=cap))


def test_the_last_global_step_is_right_if_a_node_has_seen_only_one_ordinary_step():
    check_together(Habits(accumulation=3, nodes=3))


def test_step_numbers_from_1_with_accumulation_give_the_plain_global_step():
    check_alone(Habits(loop="steps", first=1, accumulation=2, rest="global counter"))


@pytest.mark.parametrize(("batches", "resumes"), [(17, "no"), (10, "model and range")])
def test_steps_that_span_epochs_are_counted_from_epoch_1(batches, resumes):
    habits = Habits(first=1, batches=batches, accumulation=3, rest="global counter")
    check_in_turn(replace(habits, resumes=resumes))


def test_a_late_nodes_second_step_may_be_skipped_in_a_loop_over_steps():
    check_in_turn(Habits(loop="steps", epochs=2, batches=17, overflows=(1,)))


def test_a_skipped_first_step_does_not_look_like_steps_that_span_epochs():
    check_alone(Habits(epochs=2, batches=10, accumulation=4, overflows=(0,)))


def test_a_step_across_two_epochs_after_a_skipped_one_is_no_short_step():
    check_alone(Habits(epochs=3, accumulation=3, rest="global counter", overflows=(0, 3, 4)))


def test_skipped_steps_across_two_epochs_do_not_look_like_carried_batches_for_good():
    check_alone(Habits(accumulation=3, overflows=(0, 1, 2), waits_for_update=True))


@pytest.mark.parametrize("handover", [0.3, 0.5])
def test_a_restart_gets_a_shuffled_epochs_short_batch_in_its_place(handover):
    check_in_turn(Habits(shuffles=True, drops_last=True, handover=handover))


def test_a_look_at_the_data_gets_a_batch_also_if_the_short_one_comes_first():
    habits = Habits(epochs=6, batches=7, accumulation=4, rest="global counter", drops_last=True)
    for _ in range(5):  # which node gets that batch is chance
        check_together(replace(habits, looks="peek", nodes=3))


def test_a_step_after_the_short_batch_ends_the_epoch_too():
    habits = Habits(epochs=3, batches=10, accumulation=2, rest="after the pass", drops_last=True)
    for _ in range(5):
        check_late(replace(habits, makes_loaders=True, overflows=(5,), handover=0.1, nodes=3))


def test_a_node_whose_steps_were_all_idle_may_stop_early():
    habits = Habits(batches=1, accumulation=4, rest="after the pass", overflows=(1,), stop="break")
    for _ in range(5):
        check_together(replace(habits, makes_loaders=True, waits_for_update=True, nodes=3))


def test_a_step_across_two_epochs_has_the_rate_of_its_global_step():
    habits = Habits(epochs=6, batches=7, accumulation=4, rest="global counter", drops_last=True)
    for _ in range(5):
        check_late(replace(habits, first=1, handover=0.65, nodes=3))


def test_a_short_batch_in_the_middle_of_a_restarts_pass_ends_no_epoch():
    check_in_turn(
        Habits(
            first=1,
            epochs=6,
            batches=17,
            accumulation=4,
            overflows=(0, 3, 4),
            waits_for_update=True,
            schedule="one cycle",
            drops_last=True,
            handover=0.1,
            crashes=True,
        )
    )


def test_an_epochs_short_step_leaves_no_offset_for_a_late_node():
    check_in_turn(
        Habits(
            first=1,
            epochs=3,
            batches=17,
            accumulation=2,
            rest="last batch",
            overflows=(5,),
            schedule="both",
            drops_last=True,
            cap="break before",
            handover=0.65,
            resumes="model",
        )
    )


def test_offsets_under_a_guessed_accumulation_do_not_reach_a_late_node():
    check_in_turn(
        Habits(
            loop="steps",
            first=1,
            epochs=3,
            batches=17,
            shuffles=True,
            makes_loaders=True,
            accumulation=3,
            rest="global counter",
            overflows=(0,),
            missed_calls=(2,),
            schedule="turns",
            drops_last=True,
            cap="break before",
            handover=0.1,
            resumes="session too",
        )
    )
