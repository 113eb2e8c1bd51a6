"""What an operator sees who knows only the address of a run."""

import asyncio
import json
import re
import sys

import pytest
from tests.commands.histories import evaluate, history, lease, plant
from tests.core.syncer.worlds import World
from tests.promises.test_recorded_programs import RECORDED
from tests.simulator.virtual_time import run_virtual

import gradientmail as gm
from gradientmail.commands.base import find_run
from gradientmail.commands.runs.problems import problems_of
from gradientmail.commands.runs.state import read_status
from gradientmail.core.exchange import layout
from gradientmail.features.job.keys import stop_key
from gradientmail.features.sharding.catalog import Catalog, CatalogEntry, DataDescription
from gradientmail.node.records import ExtendedExchange


@pytest.fixture
def seen(cli):
    """``seen()`` gives the run's status, its learners by id, and its problems."""

    def look():
        ended = cli("status run --json")
        status = ended.json["status"]
        problems = ended.json["problems"]
        assert ended.status == bool(problems)
        return status, {learner["learner"]: learner for learner in status["learners"]}, problems

    return look


def test_a_healthy_run_has_these_keys_and_values(seen, cli):
    history()
    status, learners, problems = seen()
    assert problems == []
    assert learners["a"].pop("seen_seconds") >= 1
    assert learners["a"] == {
        "learner": "a",
        "state": "live",
        "share": 1.0,
        "steps_per_second": pytest.approx(1),
        "tokens_per_second": pytest.approx(8),
        "metrics": {"accuracy": 0.5, "loss": 2.61},
        "rejected": [],
        "merged_share": pytest.approx(0.5, abs=0.03),
        "scaled": 0,
        "left_out": 0,
        "departure": None,
        "case": "live",
    }
    numbers = {
        "parameters": 6,
        "fragments": 2,
        "round": 39,
        "rounds_per_hour": 360,
        "tokens_per_second": 16,
        "samples": 6400,
        "loss": 2.615,
        "cosine": 0.1,
        "first_cosine": 0.1,
        "grace_share": 0.05,
        "period": 20,
        "period_limit": "",
    }
    assert {key: status.pop(key) for key in numbers} == pytest.approx(numbers)
    assert status.pop("losses")[0] == status.pop("loss_trend")[0] == [0, 3.0]
    assert [status.pop(x) for x in ("metrics", "stop", "damaged")] == [{"accuracy": 0.5}, None, []]
    assert [status.pop(x) for x in ("passed_stop", "progress", "seconds_left")] == [None] * 3
    assert len(status.pop("kept_rounds")) == len(status["kept"])
    assert [status.pop("is_cut_short"), status.pop("deals_data")] == [False, False]
    times = {"created_at", "committed_at", "joined_at"}
    assert status.pop("stopped_early") is False
    assert (status.pop("ends_by_count"), status.pop("lacks_state")) == ("", False)
    assert (status.pop("unit"), status.pop("job")["settings"]) == ("samples", {})
    assert status.pop("speedup") is None
    assert [status.pop(x) for x in ("phase", "ignores_stop")] == ["training", False]
    assert status.pop("commit_seconds") >= 1
    assert status.keys() == {
        "options",
        "created_by",
        "learners",
        "kept",
        "evaluations",
        "best",
        *times,
    }
    text = cli("status run -v").out
    assert all(x in text for x in ("sync_every=20, delta_dtype='F16'", "360 rounds", "loss 2.615"))


def test_status_reads_the_records_and_leases_of_real_nodes():
    async def main():
        world = World(gm.DiLoCo(sync_every=20, fragments=2, sync_warmup=0))
        a, b, c = (world.node(name, poll=1.0) for name in "abc")
        await asyncio.gather(a.join(), b.join(), c.join())
        await asyncio.gather(a.train(20), b.train(20), c.train(20))
        await c.kill()
        await asyncio.gather(a.train(300), b.train(300))
        exchange = ExtendedExchange(world.archive)
        now = a.clock.wall()
        status = await read_status(exchange, await find_run(exchange, ""), now)
        await asyncio.gather(a.kill(), b.kill())
        return status, problems_of(status, now)

    status, (problem,) = run_virtual(main, limit_seconds=6000)
    assert [learner.state for learner in status.learners] == ["live", "live", "silent"]
    assert status.rounds_per_hour == pytest.approx(360, rel=0.1)
    assert status.tokens_per_second == pytest.approx(16, rel=0.1)
    assert " c " in problem.text


def test_a_long_run_takes_few_requests(seen, monkeypatch):
    history(600)
    evaluate(dict.fromkeys(range(0, 600, 10), 2.0))
    keys = []
    get = gm.FilesystemMailbox.get
    monkeypatch.setattr(gm.FilesystemMailbox, "get", lambda box, x: keys.append(x) or get(box, x))
    assert seen()[0]["round"] == 599
    assert len(keys) < 55


@pytest.mark.parametrize(
    ("rounds", "beat", "state", "share", "is_problem"),
    [
        (range(0, 40, 2), {}, "live", 0.52, False),
        (range(0, 40, 4), {}, "late", 0.25, False),
        ((), {}, "late", 0.0, False),
        ((), {"joined_ago": 25}, "starting", 0.0, False),
        ((), {"joined_ago": 90}, "starting", 0.0, False),  # it compiles its model
        ([38, 39], {"joined_ago": 90}, "live", 1.0, False),
        (range(36, 40), {"joined_ago": 200}, "live", 1.0, False),  # after a slow start
        ([*range(20), 38, 39], {"joined_ago": 15}, "live", 1.0, False),  # it has come back
        ((), {"ago": 130}, "silent", 0.0, True),
        ((), {"ago": 290, "every": 300}, "late", 0.0, False),
        (range(30), {"ago": 110}, "silent", 0.58, False),  # its lease lasts for 120 s
        (range(26), {"ago": 145}, "silent", 0.42, True),
        (range(40), {"ago": 900}, "live", 1.0, False),  # its clock is behind
        (range(30, 40), None, "left", 1.0, False),
    ],
)
def test_each_learner_is_shown_in_its_state(rounds, beat, state, share, is_problem, seen):
    history(learners=lambda number: "ab" if number in rounds else "a", live="a")
    if beat is not None:
        lease("b", **beat)
    _, learners, problems = seen()
    assert (learners["b"]["state"], learners["b"]["share"]) == (state, pytest.approx(share, 0.05))
    assert [" b" in text for text in problems] == [True] * is_problem


@pytest.mark.parametrize(("last_round", "is_problem"), [(130, True), (170, False)])
def test_a_live_node_is_a_problem_after_ten_minutes_without_a_round(last_round, is_problem, seen):
    history(220, learners=lambda number: "ab" if number <= last_round else "a")
    _, learners, problems = seen()
    assert learners["b"]["state"] == "late"
    assert ["included b for over 10 min" in text for text in problems] == [True] * is_problem


@pytest.mark.parametrize(
    ("run", "fact"),
    [
        ({"live": "", "total": 16_000}, "paused: all nodes have left"),
        ({"ago": lambda back: 100 + 10 * back}, "No round was committed"),
        ({"loss": lambda number: None if number > 30 else 2.0}, "a, b is not a finite"),
        ({"learners": lambda _: "a", "rejected": (("b", "stale"),)}, "rejected (stale)"),
        ({"cosine": lambda _: 0.995}, "0.995"),
        ({"cosine": lambda number: 1.0 if number < 3 else 0.5}, "1.000 in the first"),
    ],
)
@pytest.mark.one_case
def test_each_problem_is_one_line_and_an_exit_status(run, fact, seen, cli):
    history(**run)
    (problem,) = seen()[2]
    assert fact in problem
    assert "PROBLEM" in cli("status run").out


@pytest.mark.parametrize(
    ("run", "fact"),
    [
        ({"live": ""}, "finished: all nodes have left"),
        ({"cosine": lambda _: 0.95}, "0.950"),
        ({"steps": {"a": 10, "b": 1}.get, "grace_seconds": 8.0}, "80% of their time waiting for b"),
    ],
)
def test_a_notice_is_shown_and_is_no_failure(run, fact, cli):
    history(**run)
    as_json = cli("status run --json")
    as_text = cli("status run")
    (notice,) = as_json.json["notices"]
    assert (as_json.status, as_text.status, as_json.json["problems"]) == (0, 0, [])
    assert fact in notice
    assert notice in as_text.out.replace(":\n    ", ": ")


def test_nodes_that_are_dealt_their_data_may_move_alike(cli):
    history(cosine=lambda _: 0.995)
    entry = CatalogEntry("a", DataDescription("shuffled", 100, ()), cursor="0" * 32)
    asyncio.run(Catalog(gm.FilesystemMailbox("run")).append(entry))
    ended = cli("status run")
    assert (ended.status, "same direction" in ended.out) == (0, False)


@pytest.mark.parametrize(("joined_ago", "is_labelled"), [(5, False), (500, True)])
def test_a_restart_is_labelled_once_its_first_round_is_overdue(joined_ago, is_labelled, cli):
    history(ago=lambda back: 1000 + 10 * back, live="")
    lease("a", joined_ago=joined_ago)
    ended = cli("status run")
    assert (ended.status, "PROBLEM" in ended.out) == (is_labelled, is_labelled)


@pytest.mark.parametrize(("joined_ago", "seconds"), [(100, 10), (1e6, 10 + 2300 / 23)])
def test_rates_count_the_pauses_of_a_job_but_not_the_time_between_jobs(joined_ago, seconds, seen):
    history(ago=lambda back: 1 + 10 * back + 2300 * (back > 5), live="")
    lease("a", joined_ago=joined_ago)
    status, learners, _ = seen()
    assert status["rounds_per_hour"] == pytest.approx(3600 / seconds)
    assert learners["a"]["steps_per_second"] == pytest.approx(10 / seconds)


@pytest.mark.parametrize(
    ("stop", "counts"),
    [(["round", 38], True), (["round", 5], False), (["samples", 6000], True), (["samples", 9], 0)],
)
@pytest.mark.one_case
def test_a_run_that_has_ended_on_request_is_fine(stop, counts, seen):
    history(live="", total=16_000)
    plant(stop_key(*stop), b"{}")
    status, _, problems = seen()
    assert (status["stop"], len(problems)) == ((stop, 0) if counts else (None, 1))


def test_a_new_run_is_fine(seen):
    history(0)
    status, learners, problems = seen()
    assert (status["round"], learners["a"]["state"], problems) == (-1, "starting", [])


def test_the_verdict_comes_first_and_details_only_on_request(cli):
    history(70, total=16_000)
    evaluate({60: 2.5})
    lines = cli("status run").out.splitlines()
    assert lines[0] == "run: the run is training, and nothing is wrong"
    starts = ["70% of", "round 69", "the job ends by count", "eval_loss 2.5", "training loss"]
    starts += ["", "node ", "a ", "b "]
    assert [line[: len(start)] for line, start in zip(lines[1:], starts, strict=True)] == starts
    verbose = cli("status run -v").out
    assert all(x in verbose for x in ("options:", "rounds/h", "kept rounds", "steps merged"))


def test_with_every_node_dead_no_other_node_is_said_to_continue(seen):
    history(ago=lambda back: 500 + 10 * back, live="", total=16_000)
    for name in "ab":
        lease(name, ago=540)
    status, _, problems = seen()
    assert (status["phase"], status["seconds_left"]) == ("paused", None)
    assert [text.partition(":")[0] for text in problems] == [
        f"No heartbeat from {name} for 9 min" for name in "ab"
    ]
    assert "without it" not in str(problems)


def test_stale_leases_do_not_fill_the_screen(seen, cli):
    history()
    for number in range(200):
        plant(layout.beat_key(f"gone-{number}", 1), b"{}")
    assert [learner["state"] for learner in seen()[1].values()] == ["live"] * 2 + ["unknown"] * 200
    assert cli("status run").out.count("\n") < 40


@pytest.mark.parametrize("recorded", RECORDED, ids=lambda path: "-".join(path.parts[-2:]))
@pytest.mark.one_case
def test_the_runs_of_releases_have_a_status(recorded, cli):
    newest = json.loads((recorded / "reached.json").read_text())["newest"][0]
    ended = cli(f"status {recorded / 'run'}")
    is_paused = recorded.name in ("auto-thin", "auto-waiting", "adapters")  # before total_samples
    has_failed_node = any(recorded.glob("run/departures/*.failed.json"))  # recorded since 0.9.0
    assert (ended.status, f"round {newest}" in ended.out) == (is_paused or has_failed_node, True)


@pytest.fixture
def watch(cli, monkeypatch):
    """``watch(line, *errors)`` looks once for each error or None. Returns also the pauses."""

    def look(line, *errors):
        left = list(errors)
        pauses = []
        get = gm.FilesystemMailbox.get

        async def failing(box, key):
            if left[0]:
                raise left[0]
            return await get(box, key)

        async def sleep(seconds, real=asyncio.sleep):
            if seconds >= 2:  # a retry pauses for less
                pauses.append(seconds)
                left.pop(0)
            if not left:
                raise KeyboardInterrupt
            await real(0)

        monkeypatch.setattr("gradientmail.mailbox.retrying.FIRST_DELAY_SECONDS", 0.001)
        monkeypatch.setattr(gm.FilesystemMailbox, "get", failing)
        monkeypatch.setattr(asyncio, "sleep", sleep)
        return cli(line), pauses

    history()
    return look


@pytest.mark.parametrize(
    ("line", "seconds"), [("--watch run", 10), ("run --watch", 10), ("--watch 2 run", 2)]
)
@pytest.mark.one_case
def test_watch_may_stand_before_the_url(line, seconds, watch):
    ended, pauses = watch(f"status {line} --json", None, None)
    assert (ended.status, pauses) == (130, [seconds] * 2)
    assert [json.loads(printed)["status"]["round"] for printed in ended.out.splitlines()] == [
        39,
        39,
    ]


@pytest.mark.parametrize("terminal", [True, False])
def test_watching_outlasts_an_outage_and_a_change_of_keys(terminal, watch, monkeypatch):
    monkeypatch.setattr(sys.stdout, "isatty", lambda: terminal)
    errors = gm.MailboxUnavailable("[bold]503"), None, gm.MailboxRefused("AccessDenied")
    out = watch("status run --watch", *errors)[0].out
    assert out.index("[bold]503") < out.index("round 39") < out.index("AccessDenied")
    assert ("\x1b[" in out) == terminal
    assert bool(re.search(r"\x1b\[3[123]m.+\x1b\[0m\n", out)) == terminal  # a line in color


def test_watching_ends_if_the_keys_never_worked(watch):
    assert watch("status run --watch", gm.MailboxRefused("AccessDenied"))[0].status == 1


@pytest.mark.parametrize(
    ("total", "live", "status", "shown"),
    [
        (16_000, "ab", 0, "40% of total_samples, about 10 min left"),
        (16_000, "", 1, "paused"),
        (6_000, "", 0, "finished"),
        (None, "", 0, "finished"),
    ],
)
@pytest.mark.one_case
def test_status_shows_the_progress_and_the_time_left(total, live, status, shown, cli):
    history(total=total, live=live)  # 6,400 samples, 16 a second
    found = cli("status run")
    assert found.status == status
    assert shown in found.out


def test_the_cosine_of_one_round_is_no_problem(seen):
    history(cosine={39: 0.995}.get)
    assert seen()[2] == []


def test_the_period_counts_the_round_of_every_fragment(seen):
    """Fragment 0 takes 77 steps, and each of the 23 others one."""
    history(
        48, fragments=24, steps=lambda _: 1, made=lambda number: number + 76 * (number // 24 + 1)
    )
    assert seen()[0]["period"] == 100
