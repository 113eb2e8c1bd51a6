"""However one rank ends, the others do not hang, and the node leaves the run."""

import gc
import os
import signal
import socket
import subprocess
import sys
import threading
import time
import weakref
from contextlib import suppress
from dataclasses import replace
from random import Random
from unittest.mock import DEFAULT, Mock, patch

import pytest
import torch
import torch.distributed as dist
from tests.session.ranks.launch import CONTEXT, launched, on_ranks, until
from tests.session.ranks.models import QUICK, Training, leases, lockstep, net, piece, records
from tests.session.test_departures import recorded
from tests.sizes import full_size
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import Shard, distribute_tensor

import gradientmail as gm
from gradientmail.commands import main
from gradientmail.integrations.common.options import CallbackOptions
from gradientmail.integrations.common.trainer_session import TrainerPlan, TrainerSession
from gradientmail.session.ranks import link, rendezvous


def joined(folder, algorithm=None, **options):
    algorithm = algorithm or lockstep()
    return gm.Session(net(), folder, algorithm=algorithm, group=dist.group.WORLD, **QUICK | options)


def step_on(session):
    while True:
        session.step(samples=1)


def one_raises(folder, culprit):
    """Its process lives on, and so does a child with its sockets, as a DataLoader's worker."""
    session = joined(folder)
    (reading, writing) = os.pipe()
    if not (child := os.fork()):
        os.close(writing)
        session.__exit__(KeyError, KeyError(), None)  # must leave the parent's connections alone
        os.read(reading, 1)
        os._exit(0)
    try:
        with session:
            while dist.get_rank() != culprit or session.rounds_seen < 1:
                session.step(samples=1)
            raise KeyError("no such batch")
    except (KeyError, gm.SessionClosed) as error:
        dist.barrier()
        joined(folder).close()
        until(lambda: not [thread for thread in threading.enumerate() if "-rank" in thread.name])
        return str(error)
    finally:
        os.close(writing)
        os.waitpid(child, 0)


@pytest.mark.parametrize("culprit", [0, 2])
@pytest.mark.one_case
def test_an_exception_on_one_rank_is_named_on_the_others(culprit, tmp_path):
    said = on_ranks(3, one_raises, tmp_path, culprit)
    assert said.pop(culprit) == "'no such batch'"
    reason = f"rank {culprit} of this node left with KeyError: 'no such batch'"
    assert said == [f"this session is closed: {reason}"] * 2
    assert not leases(tmp_path)


def one_ends(folder, how):
    """Rank 1 has no ``with`` block."""
    signal.signal(signal.SIGHUP, signal.SIG_DFL)
    session = joined(folder)
    if dist.get_rank() == 0:
        with session:
            step_on(session)
    while session.rounds_seen < 1:
        session.step(samples=1)
    if how in ("SIGKILL", "SIGHUP"):
        signal.raise_signal(signal.Signals[how])
    if how != "exit":
        with session:
            raise KeyboardInterrupt if how == "Ctrl-C" else KeyError("no such batch")


@pytest.mark.parametrize(
    ("how", "reason", "detail"),
    [
        ("error", "failed", "rank 1: KeyError"),
        ("exit", "failed", "rank 1: the program exited"),
        ("SIGHUP", "failed", "rank 1: SIGHUP"),
        ("SIGKILL", "failed", "one of its ranks"),
        ("Ctrl-C", "stopped", "Ctrl-C"),
    ],
)
@pytest.mark.one_case
def test_the_node_records_why_a_later_rank_has_left(how, reason, detail, tmp_path):
    with launched(2, one_ends, tmp_path, how) as launch:
        assert isinstance(launch.outcomes()[0], gm.SessionClosed)
    ((found_reason, found_detail),) = recorded(tmp_path).values()
    assert (found_reason, found_detail[: len(detail)]) == (reason, detail)


def waits_for_a_quorum(folder):
    with joined(folder, lockstep(quorum_size=2)) as session:
        step_on(session)


@pytest.mark.parametrize("rank", [0, 1])
@pytest.mark.one_case
def test_ctrl_c_ends_a_wait_for_a_commit(rank, tmp_path):
    with (
        Training("plain").session(tmp_path, lockstep(quorum_size=2), learner_id="idle"),
        launched(2, waits_for_a_quorum, tmp_path) as launch,
    ):
        until(lambda: list(tmp_path.glob("snapshots/*/*.json")))
        os.kill(launch.processes[rank].pid, signal.SIGINT)
        outcomes = launch.outcomes()
    assert isinstance(outcomes[rank], KeyboardInterrupt)
    assert f"rank {rank} of this node left with KeyboardInterrupt" in str(outcomes[1 - rank])
    assert not leases(tmp_path)


def replaced(folder):
    training = Training("fsdp")
    first = training.session(folder)
    with training.session(folder) as second:
        training.train(second, 4)
    with pytest.raises(gm.SessionClosed, match="another Session was made with its model"):
        first.step(samples=1)
    return second.rounds_seen


def test_a_new_session_takes_over_the_model_on_every_rank(tmp_path):
    assert on_ranks(2, replaced, tmp_path) == [1, 1]


def test_the_lease_is_deleted_though_sigterm_comes_while_the_session_leaves(tmp_path, monkeypatch):
    """``torchrun`` sends it to the first rank as soon as another one has failed."""
    monkeypatch.setattr("gradientmail.session.main_worker.ABANDON_SECONDS", 60.0)
    session = Training("plain").session(tmp_path)
    with (
        patch.object(
            session._worker.syncer, "leave", Mock(wraps=session._worker.syncer.leave)
        ) as leave,
        suppress(SystemExit),
        session,
    ):
        leave.side_effect = [SystemExit(143), DEFAULT]
        raise KeyError
    assert not leases(tmp_path)


def out_of_step(folder):
    with joined(folder) as session:
        if dist.get_rank() == 0:
            session.state_dict()
        step_on(session)


def test_a_call_on_one_rank_alone_is_named(tmp_path):
    with launched(2, out_of_step, tmp_path) as launch:
        for outcome in launch.outcomes():
            assert "rank 1 called step where rank 0 called state_dict" in str(outcome)


def stays_away(folder, absent):
    heard = []
    session = joined(folder, callbacks=[heard.append])
    if dist.get_rank() == absent:
        session._worker._rank.link.broken.wait()
    else:
        rendezvous.HINT_SECONDS = 0.5
        session._worker._rank.link.members = replace(
            session._worker._rank.link.members, timeout=4.0
        )
    with pytest.raises(gm.SessionClosed, match=r"waited 4 s.*to call step.*same number of batches"):
        step_on(session)
    until(lambda: not leases(folder))
    return [str(event) for event in heard if isinstance(event, gm.events.RankCaution)]


@pytest.mark.parametrize("absent", [0, *full_size(1)])
def test_a_rank_that_stays_away_brings_a_hint_and_then_the_timeout(absent, tmp_path):
    hints = on_ranks(2, stays_away, tmp_path, absent)[1 - absent]
    assert sum("to call step" in hint for hint in hints) == 1


def joins_alone(folder):
    assert rendezvous._timeout_of(dist.group.WORLD) == 123
    if dist.get_rank():
        with (
            patch.object(rendezvous, "_timeout_of", return_value=0.1),
            pytest.raises(TimeoutError, match="for rank 0 to join"),
        ):
            joined(folder)
    dist.barrier()
    joined(folder).close()


def test_joining_alone_times_out_and_spoils_no_later_session(tmp_path):
    on_ranks(2, joins_alone, tmp_path, timeout=123)


def hangs_elsewhere(folder):
    """As in a collective of NCCL, which does not notice that its peer has died."""
    session = joined(folder)
    assert leases(folder)
    with suppress(RuntimeError):
        dist.barrier()
    if dist.get_rank():
        os.kill(os.getpid(), signal.SIGKILL)
    until(lambda: not leases(folder))
    with session:
        step_on(session)


def test_the_lease_is_deleted_while_the_first_rank_hangs_in_the_users_code(tmp_path):
    with launched(2, hangs_elsewhere, tmp_path) as launch:
        first, _ = launch.outcomes()
    assert isinstance(first, gm.SessionClosed)
    assert "was killed" in str(first)


def dies_halfway():
    own = link.Link(rendezvous.rendezvous([0, 1], dist.group.WORLD))
    tensor = torch.full((2**27,), dist.get_rank(), dtype=torch.uint8)

    def die():
        while not tensor[0]:
            pass
        os.kill(os.getpid(), signal.SIGKILL)

    if dist.get_rank() == 0:
        threading.Thread(target=die, daemon=True).start()
    ends = (None, 0) if dist.get_rank() else (1, None)
    try:
        while True:
            own.background.move([link.Transfer(0, tensor, *ends)])
    finally:
        own.close(None)


def test_a_death_in_the_middle_of_a_transfer_is_noticed():
    with launched(2, dies_halfway) as launch:
        assert isinstance(launch.outcomes()[1], gm.SessionClosed)


LEASE = 0.5
ALL = {"algorithm": lockstep(quorum_size=2), "lease_timeout": LEASE, **QUICK}


def heavy(place=lambda tensor, _: tensor):
    return nn.ParameterList([place(torch.zeros(256, 512), dim) for dim in (0, 1)])


def train_until(done, model, session):
    while not done():
        for parameter in model.parameters():
            piece(parameter).add_(1e-3)
        session.step(samples=1)


def victim(folder, connected):
    mesh = init_device_mesh("cpu", (dist.get_world_size(),))
    model = heavy(lambda x, dim: distribute_tensor(x, mesh, [Shard(dim)], src_data_rank=None))
    start = link.Link.start
    link.Link.start = lambda *arguments: (connected.release(), start(*arguments))
    with gm.Session(model, folder, learner_id="victim", **ALL) as session:
        train_until(lambda: dist.all_reduce(torch.ones(1)), model, session)


@pytest.mark.soak
@pytest.mark.timeout(600)
def test_kills_at_random_moments_leave_nobody_waiting(tmp_path, chaos_seed, sized):
    """Every round needs both nodes while they live. The group's timeout would fail the test."""
    print("seed", chaos_seed)
    random = Random(chaos_seed)
    model = heavy()
    waits = []

    def kill_one(session):
        size = random.choice((2, 3))
        connected = CONTEXT.Semaphore(0)
        killed = []
        with launched(size, victim, tmp_path, connected) as launch:
            assert all(connected.acquire(timeout=100) for _ in range(size))
            if random.random() < 0.75:  # else it may be joining still
                until(lambda: list(tmp_path.glob("snapshots/*/victim.json")) or ahead(session))
            rank = random.randrange(size)

            def kill():
                launch.processes[rank].kill()
                killed.extend((len(records(tmp_path)), time.monotonic()))

            threading.Timer(random.uniform(0, 0.2), kill).start()
            train_until(lambda: killed and session.rounds_seen > killed[0], model, session)
            waits.append(time.monotonic() - killed[1])
            outcomes = launch.outcomes()
        assert outcomes.pop(rank) == -signal.SIGKILL
        assert all(isinstance(outcome, RuntimeError) for outcome in outcomes), outcomes

    def ahead(session):
        return len(records(tmp_path)) > session.rounds_seen + 1

    with gm.Session(model, tmp_path, learner_id="other", **ALL) as session:
        for _ in range(sized(4, 20)):
            kill_one(session)
    print(f"from a kill to the second commit after it: {max(waits):.2f} s at most; lease {LEASE} s")
    assert any(len(record["participants"]) == 2 for record in records(tmp_path))
    assert main(["verify", str(tmp_path)]) == 0


def fail_and_exit_slowly(rank, folder, culprit):
    link.HEAD_START_SECONDS = 60.0  # the launcher ends the wait
    store = dist.FileStore(f"{folder}/store", 2)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=2)
    session = joined(folder / "run")
    with session:
        while rank != culprit or session.rounds_seen < 1:
            session.step(samples=1)
        threading.Thread(target=time.sleep, args=(1.5,)).start()
        raise KeyError("no such batch")


@pytest.mark.parametrize("culprit", [*full_size(0), 1])
def test_spawn_reports_the_rank_that_failed_first(culprit, tmp_path, monkeypatch):
    """It shows only the error of the process that exits first, as does Lightning's ddp_spawn."""
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo0" if sys.platform == "darwin" else "lo")
    with pytest.raises(torch.multiprocessing.ProcessRaisedException) as raised:
        torch.multiprocessing.start_processes(
            fail_and_exit_slowly, (tmp_path, culprit), 2, start_method=CONTEXT.get_start_method()
        )
    assert raised.value.error_index == culprit
    assert 'raise KeyError("no such batch")' in str(raised.value)


def a_trainer_of_rank_one_ends(folder, error):
    arguments = CallbackOptions.checked(folder, "samples", None, {"algorithm": lockstep(), **QUICK})
    member = TrainerSession(arguments, net(), TrainerPlan(10, 1, 1), ranks=2)
    if dist.get_rank() == 0:
        step_on(member.session)
    if error is not None:
        member.abandon(error)
    link.kept_until_the_exit = member  # as a trainer does


@pytest.mark.parametrize(("error", "told"), [(None, ""), (KeyError("no"), " with KeyError: 'no'")])
def test_a_forked_trainer_tells_rank_zero_before_it_exits(error, told, tmp_path):
    """At its exit the launcher kills rank 0, which must have deleted the lease by then."""
    with launched(2, a_trainer_of_rank_one_ends, tmp_path, error) as launch:
        assert str(launch.outcomes()[0]).endswith(f"rank 1 of this node left{told}")


def leaves_with_a_collective_pending(folder, culprit):
    ours = link.Link(rendezvous.rendezvous([0, 1], dist.group.WORLD))
    dist.barrier()
    if dist.get_rank() == culprit:
        ours.training.expect() if culprit else ours.training.send("never read")
        with patch.object(link.Channel, "disconnect"):
            ours.close(None)
        (folder / "left").touch()
    until((folder / "left").exists)
    ours.close(None)
    return "left"


@pytest.mark.parametrize("culprit", [0, 1])
def test_a_collective_that_gloo_never_ends_holds_up_no_rank(culprit, tmp_path):
    """If a connection closes at the wrong moment, gloo loses track of a message."""
    assert on_ranks(2, leaves_with_a_collective_pending, tmp_path, culprit) == ["left"] * 2


def destroys_its_group_after_a_session(folder, fails):
    listener = socket.create_server(("127.0.0.1", 0))
    rank = dist.get_rank()
    dist.broadcast_object_list(address := list(listener.getsockname()))
    dist.destroy_process_group()
    serving = {} if rank else {"is_master": True, "master_listen_fd": listener.detach()}
    dist.init_process_group(
        "gloo", store=dist.TCPStore(*address, 2, **serving), rank=rank, world_size=2
    )
    with suppress(KeyError, gm.SessionClosed), joined(folder) as session:
        session.step(samples=1)
        dist.barrier()
        if fails:
            raise KeyError
    gc.disable()
    with suppress(FileNotFoundError):
        where = folder / "missing" if fails else folder
        gm.align(nn.parallel.DistributedDataParallel(net()), where, group=dist.group.WORLD)
    dist.barrier()
    dist.destroy_process_group()
    with socket.socket() as probe:
        return "served" if probe.connect_ex(tuple(address)) == 0 else "free"


@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.one_case
def test_a_closed_session_leaves_the_stores_port_to_the_next_group(fails, tmp_path):
    assert on_ranks(2, destroys_its_group_after_a_session, tmp_path, fails)[0] == "free"


def keeps_only_its_session(folder, how):
    model = net()
    held = [weakref.ref(target) for target in (model, *model.parameters())]
    with (
        suppress(KeyError, gm.SessionClosed),
        gm.Session(model, folder, algorithm=lockstep(), group=dist.group.WORLD, **QUICK) as session,
    ):
        for _ in range(5):
            session.step(samples=1)
        if how == "fails":
            raise KeyError
    del model
    gc.collect()
    return sum(reference() is not None for reference in held)


@pytest.mark.parametrize("how", ["closes", "fails"])
@pytest.mark.one_case
def test_a_closed_session_keeps_the_model_of_no_rank_alive(how, tmp_path):
    assert on_ranks(2, keeps_only_its_session, tmp_path, how) == [0, 0]


def one_dies_while_connecting(folder, culprit):
    link.CONNECT_SECONDS = 3.0
    if dist.get_rank() == culprit:
        link.Channel = lambda *_: os._exit(9)
    try:
        joined(folder)
    except RuntimeError as error:
        return error.__notes__[-1]


@pytest.mark.parametrize("culprit", [*full_size(0), 1])
@pytest.mark.full_size
def test_a_rank_that_dies_while_connecting_does_not_cost_the_groups_timeout(culprit, tmp_path):
    with launched(2, one_dies_while_connecting, tmp_path, culprit) as launch:
        assert "could not connect to each other" in launch.outcomes()[1 - culprit]


def transfers_late(late):
    link.CONNECT_SECONDS = 5.0
    rank = dist.get_rank()
    ours = link.Link(rendezvous.rendezvous([0, 1], dist.group.WORLD))
    time.sleep(6 * (rank == late))
    tensor = torch.tensor([7 + rank])
    ours.background.move([link.Transfer(1, tensor, *((0, None) if rank else (None, 1)))])
    dist.barrier()
    ours.close(None)
    return tensor.item()


@pytest.mark.full_size
@pytest.mark.parametrize("late", [0, 1])
def test_a_transfer_may_take_longer_than_connecting(late):
    assert on_ranks(2, transfers_late, late) == [7, 7]


def closes_in_a_collective(folder):
    """As a signal handler would."""
    session = joined(folder)
    if dist.get_rank() == 0:
        session._worker.learner.act = session.close
    with pytest.raises((RuntimeError, gm.SessionClosed)) as raised, session:
        step_on(session)
    return str(raised.value)


def test_a_call_that_interrupts_a_meeting_is_refused_on_all_ranks(tmp_path):
    assert all("signal handler" in said for said in on_ranks(2, closes_in_a_collective, tmp_path))
    assert not leases(tmp_path)


NEVER_CLOSED = """
import sys, torch, torch.distributed as dist, gradientmail as gm

dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
session = gm.Session(torch.nn.Linear(2, 2), sys.argv[1], group=dist.group.WORLD, callbacks=())
session.step(samples=1)
sys.exit(3)
"""


@pytest.mark.full_size
def test_a_rank_that_never_closes_exits_with_its_own_status(tmp_path, monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo0" if sys.platform == "darwin" else "lo")
    command = [sys.executable, "-c", NEVER_CLOSED, tmp_path]
    ended = subprocess.run(command, timeout=100, check=False, capture_output=True, text=True)
    assert (ended.returncode, "Traceback" in ended.stderr) == (3, False)
