"""What an operator sees who knows only the address: five prepared runs, and an old one."""

import asyncio
import json
import shutil
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from tests.node.worlds import World, drift
from tests.promises.test_recorded_programs import RECORDED

import gradientmail as gm
from gradientmail import commands
from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.operations.diagnosis import problems, rise, shown_seconds
from gradientmail.operations.status import Status, _steps_per_second, read_status
from gradientmail.testing.simulated import Connection
from gradientmail.testing.virtual_time import run_virtual
from gradientmail.testing.world import SimulatedNode
from gradientmail.verification.reading import FrozenMailbox, reading_exchange
from gradientmail.watching.pace import mean_speed

LINK = Connection(0.05)
EPOCH = 1_800_000_000.0


def tell_loss(node: SimulatedNode, loss: Callable[[int], float]) -> None:
    """Have the learner pass a loss with every step."""
    learner, step = node.learner, node.learner.step

    def with_loss(samples: int) -> None:
        learner.note({"loss": loss(learner.local_step)})
        step(samples)

    learner.step = with_loss  # type: ignore[method-assign]


def seen(
    prepare: Callable[[World], list[SimulatedNode]],
    *,
    loss: Callable[[int], float] = lambda step: 3.0 - step / 1000,
    dies: bool = False,
) -> tuple[Status, list[str], int]:
    """The status after 400 steps of the first node, its problems, and the requests it took."""

    async def main() -> tuple[Status, list[str], int]:
        world = World(DiLoCo(sync_every=20, fragments=2, sync_warmup=0))
        nodes = prepare(world)
        await asyncio.gather(*(node.join() for node in nodes))
        for node in nodes:
            tell_loss(node, loss)
        if dies:
            await nodes[1].train(40)
            await nodes[1].kill()
        steps = [400, *(int(400 / node.training.step_seconds) for node in nodes[1 + dies :])]
        trained = [nodes[0], *nodes[1 + dies :]]
        await asyncio.gather(*(n.train(s) for n, s in zip(trained, steps, strict=True)))
        asked = 0

        class Counted(FrozenMailbox):
            async def get(self, key: str, /) -> Any:
                nonlocal asked
                asked += 1
                return await super().get(key)

        now = EPOCH + asyncio.get_running_loop().time()
        status = await read_status(reading_exchange(Counted(world.archive._objects)), now)
        assert status is not None
        for node in nodes[: 1 if dies else None]:
            await node.kill()
        return status, problems(status, now), asked

    return run_virtual(main, limit_seconds=6000)


def test_a_healthy_run() -> None:
    status, found, asked = seen(
        lambda world: [world.node(n, connection=LINK, change=drift(i)) for i, n in enumerate("ab")]
    )
    assert found == []
    assert asked < 60
    assert status.round >= 38
    assert [one.state for one in status.learners] == ["live", "live"]
    assert [one.share for one in status.learners] == [1.0, 1.0]
    assert status.rounds_per_hour == pytest.approx(360, rel=0.05)
    for one in status.learners:
        assert one.steps_per_second == pytest.approx(1.0, rel=0.05)
        assert one.tokens_per_second == pytest.approx(8.0, rel=0.05)
        assert one.seen_seconds is not None
        assert one.seen_seconds < 15
    assert status.loss == pytest.approx(2.61, abs=0.02)
    assert status.samples == pytest.approx(2 * 400 * 8, abs=2 * 10 * 8)
    assert status.parameters == 33
    assert status.created_at == pytest.approx(EPOCH, abs=5)


def test_one_that_fell_silent() -> None:
    status, found, _ = seen(
        lambda world: [world.node(n, connection=LINK, change=drift(i)) for i, n in enumerate("ab")],
        dies=True,
    )
    assert [one.state for one in status.learners] == ["live", "silent"]
    assert status.tokens_per_second == pytest.approx(8, rel=0.05)
    (text,) = found
    assert text.startswith("b gave no sign of life for 7 min")
    gone = status.learners[1]
    both = replace(status, learners=(gone, replace(gone, seen_seconds=1200.0)))
    assert "gave no sign of life for 7 min to 20 min:" in problems(both, EPOCH)[0]


def test_one_that_is_too_slow_for_its_rounds() -> None:
    def prepare(world: World) -> list[SimulatedNode]:
        fast = world.node("fast", connection=LINK, change=drift(0))
        return [fast, world.node("slow", connection=LINK, change=drift(1), step_seconds=70.0)]

    status, found, _ = seen(prepare)
    assert [one.state for one in status.learners] == ["live", "late"]
    (text,) = found
    assert text.startswith("slow is in ")
    assert "quorum_size" in text


def test_all_on_the_same_data() -> None:
    _, found, _ = seen(
        lambda world: [world.node(n, connection=LINK, change=drift(7)) for n in "ab"]
    )
    (text,) = found
    assert text.startswith("All learners move in the same direction")


@pytest.mark.parametrize(
    ("loss", "what"),
    [
        (lambda step: 3.0 - step / 200 if step < 200 else 2.0 + (step - 200) / 100, "rises: 3.5"),
        (lambda step: float("nan") if step > 300 else 2.0, "loss of a, b is not a finite number"),
    ],
)
def test_a_loss_that_rises_or_is_none(loss: Callable[[int], float], what: str) -> None:
    _, found, _ = seen(
        lambda world: [world.node(n, connection=LINK, change=drift(i)) for i, n in enumerate("ab")],
        loss=loss,
    )
    (text,) = found
    assert what in text


def test_a_run_of_version_010(capsys: pytest.CaptureFixture[str]) -> None:
    """Its records have no times and no losses."""
    runs = sorted(path.parent for path in RECORDED.glob("*/run/manifest.json"))
    assert runs
    for path in runs:
        assert commands.main(["status", str(path)]) == 1
        out = capsys.readouterr().out
        assert "parameters in" in out
        assert "\nNobody trains now: all learners have left, as they do at a run's end." in out
        assert "PROBLEM" not in out
        assert commands.main(["status", str(path), "--json"]) == 1
        assert json.loads(capsys.readouterr().out)["status"]["round"] >= 0


def test_where_no_run_is(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert commands.main(["status", str(tmp_path)]) == 1
    assert "there is no run in" in capsys.readouterr().out
    assert commands.main(["status", str(tmp_path / "missing")]) == 1
    assert commands.main(["status", str(tmp_path), "--watch", "0"]) == 2


@pytest.mark.parametrize("command", ["status", "stop", "report", "verify"])
def test_a_run_that_is_being_created(command, tmp_path, capsys):
    exchange = reading_exchange(gm.FilesystemMailbox(tmp_path))
    assert asyncio.run(exchange.claim(None, 1, "node-1"))
    assert commands.main([command, str(tmp_path)]) == 1
    said = "is being created" if command == "verify" else "node-1 has begun to create it"
    shown = "".join(capsys.readouterr())
    assert said in shown
    assert "try again later" in shown.lower()


def test_durations_in_words() -> None:
    found = [shown_seconds(x) for x in (0.19, 110, 130, 7300, 200_000)]
    assert found == ["0.19 s", "110 s", "2 min", "2.0 h", "2.3 days"]


def test_noise_is_no_rise_and_a_higher_plateau_is_one():
    random = Random(0)

    def rises(means):
        return sum(rise([random.gauss(x, 0.2) for x in means]) is not None for _ in range(100))

    assert rises([2] * 40) <= 1
    assert rises([2] * 12 + [9] * 28) == 100
    assert rise([-5.0] * 40) is None


def test_a_new_run_has_no_problem_and_shows_its_options_and_its_stop(tmp_path, capsys):
    algorithm = DiLoCo(9, 1, delta_dtype="F16")
    with gm.Session({"w": np.ones(3, np.float32)}, tmp_path, algorithm=algorithm):
        assert commands.main(["stop", str(tmp_path), "--at-tokens", "1e9"]) == 0
        assert commands.main(["status", str(tmp_path)]) == 0
    out = capsys.readouterr().out
    assert "  starting " in out
    assert "options: sync_every=9, delta_dtype='F16'\n" in out
    assert "asked to stop after 1,000,000,000 samples\n" in out


def test_an_old_run_with_a_lease_and_a_damaged_record(tmp_path, capsys):
    run = shutil.copytree(RECORDED / "plain/run", tmp_path / "run")
    assert commands.main(["stop", str(run), "--at-tokens", "1M"]) == 2
    (run / "leases/node-0").mkdir(parents=True)
    (run / "leases/node-0/0000000001.json").write_text("{}")
    (run / "rounds/0000000005.json").write_text("?")
    assert commands.main(["status", str(run)]) == 1
    out = capsys.readouterr().out
    assert "  unknown " in out
    assert "damaged (round 5)" in out


@pytest.mark.parametrize("terminal", [True, False])
def test_watching_outlives_an_outage(monkeypatch, capsys, terminal):
    faults = [KeyboardInterrupt(), None, gm.MailboxUnavailable("[bold]503")]

    def read(*arguments):
        if fault := faults.pop():
            raise fault
        return read_status(*arguments)

    monkeypatch.setattr(commands.status, "read_status", read)
    monkeypatch.setattr("sys.stdout.isatty", lambda: terminal)
    monkeypatch.setenv("TERM", "xterm")
    assert commands.main(["status", str(RECORDED / "plain/run"), "--watch", "0.5"]) == 130
    out = capsys.readouterr().out
    assert out.index("[bold]503") < out.index("round 5")


def test_one_that_rounds_wait_for():
    _, found, _ = seen(
        lambda world: [
            world.node("fast", connection=LINK, change=drift(0)),
            world.node("slow", connection=LINK, change=drift(1), step_seconds=14.0),
        ]
    )
    (text,) = found
    assert "of their time for slow. That is normal during and after a long evaluation" in text
    assert "Otherwise its steps are too slow" in text


def test_the_same_data_shows_in_the_first_rounds_alone():
    def change(number):
        same, own = drift(7), drift(number)
        return lambda model, step: (same if step < 60 else own)(model, step)

    _, (text,), _ = seen(
        lambda world: [world.node(f"n{i}", connection=LINK, change=change(i)) for i in (0, 1)]
    )
    assert "in the first rounds): they probably read the same data" in text


def test_the_loss_outlives_final_snapshots_without_one(tmp_path, capsys):
    model = {name: np.ones(3, np.float32) for name in "ab"}
    algorithm = DiLoCo(8, 2, flush_on_close=True, overlap_steps=0)
    with gm.Session(model, tmp_path, algorithm=algorithm, poll_interval=0.01) as session:
        session.step(samples=1, loss=2.5)
    commands.main(["status", str(tmp_path), "--json"])
    status = json.loads(capsys.readouterr().out)["status"]
    assert (status["loss"], status["learners"][0]["metrics"]) == (2.5, {"loss": 2.5})


def test_rounds_that_close_in_a_burst_do_not_inflate_a_speed():
    times_and_steps = [
        (30.0, 10),
        (30.1, 20),
        (31.0, 620),
        *((32.0 + n, 640 + 20 * n) for n in range(15)),
    ]
    found = [
        (SimpleNamespace(closed_at=time), SimpleNamespace(local_step=step))
        for time, step in times_and_steps
    ]
    assert _steps_per_second(found) == 20


def test_leases_that_were_not_read_are_not_blamed_on_older_versions(tmp_path, capsys):
    with gm.Session({"w": np.zeros(2, np.float32)}, tmp_path, learner_id="a"):
        for number in range(70):
            shutil.copytree(tmp_path / "leases/a", tmp_path / f"leases/a{number}")
        commands.main(["status", str(tmp_path)])
    assert "not all leases were read" in capsys.readouterr().out


def test_rounds_of_alternating_length_do_not_bias_a_speed():
    times = [2 * (n // 2) + 0.5 * (n % 2) for n in range(2, 26)]
    found = [
        (SimpleNamespace(closed_at=time), SimpleNamespace(local_step=20 * n))
        for n, time in enumerate(times, 1)
    ][1:-1]
    assert _steps_per_second(found) == pytest.approx(20, rel=0.05)


def test_the_speed_in_the_log_is_a_mean_over_time():
    records = [
        SimpleNamespace(
            closed_at=2 * (n // 2) + 0.5 * (n % 2),
            participants=[SimpleNamespace(learner="a", local_step=20 * n, steps=1, tokens=1)],
        )
        for n in range(2, 9)
    ]
    assert mean_speed(records) == pytest.approx(20)


@pytest.mark.parametrize("flush", [False, True])
@pytest.mark.parametrize("point", ["--at-round=3", "--at-tokens=4"])
def test_a_stop_that_the_run_has_left_behind_explains_nothing(tmp_path, capsys, point, flush):
    def train(is_done):
        algorithm = DiLoCo(2, 2, overlap_steps=0, flush_on_close=flush)
        model = {name: np.zeros(2, np.float32) for name in "ab"}
        with gm.Session(model, tmp_path, algorithm=algorithm, poll_interval=0.002) as session:
            while not is_done(session):
                session.step(samples=1)

    train(lambda _: True)
    assert commands.main(["stop", str(tmp_path), point]) == 0
    train(lambda session: session.stopping)
    assert commands.main(["status", str(tmp_path)]) == 0
    assert "which it has reached" in capsys.readouterr().out
    train(lambda session: session.rounds_seen > 30)
    assert commands.main(["status", str(tmp_path)]) == 1
    assert "asked to stop" not in capsys.readouterr().out


@pytest.mark.parametrize(("every", "state"), [(60, "silent"), (300, "starting")])
def test_silence_is_measured_by_the_learners_own_beats(every, state):
    box, model = gm.MemoryMailbox(), {"w": np.zeros(2, np.float32)}
    with gm.Session(model, box, lease_every=every, lease_timeout=900):
        status = asyncio.run(read_status(reading_exchange(box), time.time() + 290))
    assert [one.state for one in status.learners] == [state]


@pytest.mark.parametrize("end", ["close", "kill"])
def test_rates_leave_out_the_time_between_two_jobs_but_not_the_pauses_of_a_loop(end):
    async def job(world):
        node = world.node("a", lease_every=5, lease_timeout=120)
        await node.join()
        for _ in range(3):
            await asyncio.sleep(100)
            await node.train(8)
        return node

    async def main():
        world = World(DiLoCo(sync_every=4, fragments=2))
        await getattr(await job(world), end)()
        await asyncio.sleep(2000)
        node = await job(world)
        status = await read_status(reading_exchange(world.archive), node.clock.wall())
        await node.close()
        return status

    status = run_virtual(main, limit_seconds=20_000)
    assert status.learners[0].steps_per_second == pytest.approx(8 / 108, rel=0.5)
    assert status.rounds_per_hour == pytest.approx(4 / 108 * 3600, rel=0.5)


def test_a_standstill_without_live_learners_does_not_say_that_they_wait():
    async def main():
        world = World(DiLoCo(sync_every=4, fragments=2))
        first, second = world.node("a"), world.node("b")
        await asyncio.gather(first.join(), second.join())
        await asyncio.gather(first.train(20), second.train(20))
        await second.kill()
        await first.close()
        await asyncio.sleep(1000)
        now = first.clock.wall()
        return problems(await read_status(reading_exchange(world.archive), now), now)

    [said] = [one for one in run_virtual(main, limit_seconds=20_000) if "No round" in one]
    assert "every learner has left or is silent. That is normal if the run is finished" in said


def test_a_standstill_says_if_the_job_has_just_started_again():
    async def main():
        world, said = World(DiLoCo(sync_every=4, fragments=2)), []
        first, second = world.node("a"), world.node("b")
        await first.join()
        await first.train(20)
        await first.close()
        await asyncio.sleep(1000)
        await second.join()
        for pause in (1, 100):
            await asyncio.sleep(pause)
            now = second.clock.wall()
            found = problems(await read_status(reading_exchange(world.archive), now), now)
            said.append(any("normal after a restart" in one for one in found))
            assert any("No round was committed" in one for one in found)
        await second.close()
        return said

    assert run_virtual(main, limit_seconds=20_000) == [True, False]


def test_watching_outlives_a_change_of_keys(monkeypatch, capsys):
    faults = [KeyboardInterrupt(), gm.MailboxRefused("AccessDenied"), None]

    def read(*arguments):
        if fault := faults.pop():
            raise fault
        return read_status(*arguments)

    monkeypatch.setattr(commands.status, "read_status", read)
    assert commands.main(["status", str(RECORDED / "plain/run"), "--watch", "0.5"]) == 130
    assert "The store refuses: AccessDenied" in capsys.readouterr().out


def test_a_learner_has_not_missed_the_rounds_while_it_was_away():
    async def main():
        world = World(DiLoCo(sync_every=4, fragments=2))
        stays, goes, back = (world.node(name) for name in "abb")
        await stays.join()
        await goes.join()
        await asyncio.gather(stays.train(20), goes.train(20))
        await asyncio.gather(goes.close(), stays.train(32))
        await back.join()
        await asyncio.gather(stays.train(10), back.train(10))
        status = await read_status(reading_exchange(world.archive), stays.clock.wall())
        await asyncio.gather(stays.kill(), back.kill())
        return status

    assert [one.state for one in run_virtual(main, limit_seconds=2000).learners] == ["live"] * 2


def test_the_flush_of_a_handover_is_not_the_runs_pace():
    async def main():
        world = World(DiLoCo(sync_every=8, fragments=8, flush_on_close=True))
        old, new = world.node("a", step_seconds=60), world.node("b", step_seconds=60)
        await old.join()
        await old.train(30)
        await asyncio.sleep(5)
        await new.join()
        await old.close()
        status = await read_status(reading_exchange(world.archive), new.clock.wall())
        await new.kill()
        return status

    assert 28 < run_virtual(main, limit_seconds=20_000).rounds_per_hour < 45  # 30, and the flush


def test_snapshots_that_the_dead_have_left_behind_are_no_sign_of_life():
    async def main():
        world = World(DiLoCo(sync_every=4, fragments=2, quorum_size=2))
        a, b = world.node("a"), world.node("b")
        await asyncio.gather(a.join(), b.join())
        await asyncio.gather(a.train(20), b.train(20))
        await a.train(8)  # its rounds wait for b
        await a.kill(), await b.kill()
        await asyncio.sleep(1000)
        c = world.node("c")
        await c.join()
        await c.train(4)
        for _ in range(100):
            await asyncio.sleep(2)
            status = await read_status(reading_exchange(world.archive), c.clock.wall())
            if status.committed_at > c.clock.wall() - 500:
                break
        await c.kill()
        return status, c.clock.wall()

    status, now = run_virtual(main, limit_seconds=20_000)
    assert status.committed_at > now - 5
    assert (status.learners[0].state, status.learners[0].seen_seconds > 1000) == ("silent", True)


@pytest.mark.parametrize("steps", [6, 10, 14, 30])
def test_a_learner_that_left_did_not_miss_the_rounds_before_it_came(steps):
    async def main():
        world = World(DiLoCo(sync_every=8, fragments=2))
        for name, count in (("a", 60), ("b", steps)):
            node = world.node(name)
            await node.join()
            await node.train(count)
            await node.close()
        return await read_status(reading_exchange(world.archive), node.clock.wall())

    last = run_virtual(main, limit_seconds=2000).learners[-1]
    assert (last.learner, last.state, last.share) == ("b", "left", 1.0)
