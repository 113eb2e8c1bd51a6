"""The doctor over stores that keep their promises, and over one for each way of breaking one."""

import asyncio
from collections.abc import Awaitable, Buffer, Callable, Iterable, Sequence
from dataclasses import replace
from pathlib import Path
from random import Random

import numpy as np
import pytest
from safetensors.numpy import save_file
from tests.commands.histories import history
from tests.simulator.faults import FaultyMailbox, fail_randomly
from tests.simulator.virtual_time import run_virtual

import gradientmail as gm
from gradientmail.commands.runs.bill import PlannedRun, Prices, monthly_dollars, requests_of
from gradientmail.commands.stores import checks
from gradientmail.commands.stores.examination import Extent, examine
from gradientmail.errors import MailboxRefused, MailboxUnavailable
from gradientmail.mailbox.base import Caution
from gradientmail.mailbox.memory import MemoryMailbox
from gradientmail.mailbox.wrapped import Call, WrappedMailbox

SMALL = Extent(large_bytes=2**17, keys=60, samples=3, seconds=60.0)
QUICK = "--large 1 --keys 20 --samples 2"


class Overwrites(MemoryMailbox):
    """Ignores the condition of a put."""

    async def put_if_absent(self, key: str, data: Buffer, /) -> bool:
        await self.delete([key])
        return await super().put_if_absent(key, data)


class LooksThenWrites(MemoryMailbox):
    """Honours the condition unless two come at the same moment."""

    async def put_if_absent(self, key: str, data: Buffer, /) -> bool:
        exists = await self.get(key) is not None
        await asyncio.sleep(0)
        if exists:
            return False
        await self.delete([key])
        return await super().put_if_absent(key, data)


class NobodyWins(MemoryMailbox):
    """Creates objects and denies it when they are many."""

    async def put_if_absent(self, key: str, data: Buffer, /) -> bool:
        return await super().put_if_absent(key, data) and "race" not in key


class RemembersNothing(MemoryMailbox):
    """Once it has said that there is no such object it goes on saying so."""

    def __init__(self) -> None:
        super().__init__()
        self.missed: set[str] = set()

    async def get(self, key: str, /) -> bytes | None:
        found = await super().get(key)
        if found is None:
            self.missed.add(key)
        return None if key in self.missed else found


class StaleLists(MemoryMailbox):
    """A listing shows what the one before it should have shown."""

    last: Sequence[str] = ()

    async def list(self, prefix: str, /, *, after: str = "") -> Sequence[str]:
        stale = tuple(key for key in self.last if key.startswith(prefix) and key > after)
        self.last = await super().list("")
        return stale


class FolderOrder(MemoryMailbox):
    """Lists ``a/b`` before ``a-b``, as some S3 stores do."""

    async def list(self, prefix: str, /, *, after: str = "") -> Sequence[str]:
        return sorted(await super().list(prefix, after=after), key=lambda key: key.split("/"))


class IgnoresAfter(MemoryMailbox):
    async def list(self, prefix: str, /, *, after: str = "") -> Sequence[str]:
        return await super().list(prefix)


class OnePage(MemoryMailbox):
    """Lists fifty keys and not that there are more."""

    async def list(self, prefix: str, /, *, after: str = "") -> Sequence[str]:
        return (await super().list(prefix, after=after))[:50]


class LosesDeletes(MemoryMailbox):
    async def delete(self, keys: Iterable[str], /) -> None:
        del keys


class ReadsTheDeleted(MemoryMailbox):
    """What was deleted is not listed and can still be read."""

    def __init__(self) -> None:
        super().__init__()
        self.kept: dict[str, bytes] = {}

    async def put_if_absent(self, key: str, data: Buffer, /) -> bool:
        self.kept.setdefault(key, bytes(data))
        return await super().put_if_absent(key, data)

    async def get(self, key: str, /) -> bytes | None:
        return self.kept.get(key)


class Truncates(MemoryMailbox):
    """Cuts off what is large."""

    async def get(self, key: str, /) -> bytes | None:
        found = await super().get(key)
        return None if found is None else found[: 2**16]


class NothingEmpty(MemoryMailbox):
    """An empty object is none."""

    async def get(self, key: str, /) -> bytes | None:
        return await super().get(key) or None


class Refuses(WrappedMailbox):
    """Raises ``error`` for one operation."""

    def __init__(self, operation: str, error: Exception) -> None:
        super().__init__(MemoryMailbox())
        self.operation = operation
        self.error = error

    async def around[T](self, call: Call, act: Callable[[], Awaitable[T]]) -> T:
        if call.operation == self.operation:
            raise self.error
        return await act()


class Slow(WrappedMailbox):
    """Takes ``seconds(call)`` for a call, which raises to fail it."""

    def __init__(self, seconds):
        super().__init__(MemoryMailbox())
        self.seconds = seconds

    async def around(self, call, act):
        await asyncio.sleep(self.seconds(call))
        return await act()


def examined(box, **extent):
    """What the doctor finds, and the states of all findings that are not ok."""

    async def main():
        found = await examine(box, box, replace(SMALL, **extent))
        for call in asyncio.all_tasks() - {asyncio.current_task()}:
            call.cancel()
        return found

    found = run_virtual(main, limit_seconds=1000)
    return found, {
        finding.check: finding.state for finding in found.findings if finding.state != "ok"
    }


def keys_of(box):
    return list(asyncio.run(getattr(box, "inner", box).list("")))


def test_a_store_that_keeps_its_promises_is_left_as_it_was():
    gm.Session({"w": np.zeros(2, np.float32)}, box := MemoryMailbox()).close()
    before = keys_of(box)
    found, states = examined(box)
    assert (found.usable, states, keys_of(box)) == (True, {}, before)
    assert [latency.operation for latency in found.latency] == ["put", "get", "list", "delete"]
    assert "here already" in found.findings[-1].detail


@pytest.mark.parametrize(
    ("box", "check"),
    [
        (Overwrites(), "create once"),
        (LooksThenWrites(), "create once"),
        (NobodyWins(), "create once"),
        (RemembersNothing(), "read after write"),
        (StaleLists(), "list after write"),
        (FolderOrder(), "order"),
        (IgnoresAfter(), "order"),
        (OnePage(), "many keys"),
        (LosesDeletes(), "list after write"),
        (ReadsTheDeleted(), "many keys"),
        (Truncates(), "large object"),
        (NothingEmpty(), "read and write"),
        (Refuses("put_if_absent", MailboxRefused("403")), "read and write"),
        (Refuses("delete", PermissionError(13, "denied")), "read and write"),
        (Refuses("get", MailboxRefused("no bucket")), "reachable"),
        (Refuses("get", MailboxUnavailable("connection refused")), "reachable"),
        (Slow(lambda _: 1e6), "reachable"),
    ],
    ids=lambda value: value if isinstance(value, str) else type(value).__name__,
)
def test_each_broken_promise_is_a_fault(box, check):
    found, states = examined(box)
    assert not found.usable
    assert next(iter(states.items())) == (check, "fault")
    assert ("tidy" in states) == bool(keys_of(box))


@pytest.mark.parametrize(
    ("blocks_run", "state"), [(False, "warning"), (True, "fault"), (None, "skipped")]
)
def test_the_cautions_of_a_store_are_read_even_out_of_time(blocks_run, state):
    class Cautious(Slow):
        async def cautions(self):
            if blocks_run is None:
                raise MailboxUnavailable("503")
            return [Caution("settings", "it keeps what is deleted", "have it forget", blocks_run)]

    found, states = examined(Cautious(lambda call: 70 * call.key.endswith("safetensors")))
    assert (states["large object"], states["settings"]) == ("skipped", state)
    assert found.usable == (state != "fault")


@pytest.mark.parametrize("key", ["manifest.json", "rounds/0000000000.json"])
def test_an_address_that_sessions_refuse_gets_a_warning(key):
    asyncio.run((box := MemoryMailbox()).put_if_absent(key, b'{"name": "dataset"}'))
    assert examined(box)[1] == {"run": "warning"}


def test_a_folder_that_ignores_case_is_usable():
    class IgnoresCase(MemoryMailbox):
        async def put_if_absent(self, key, data, /):
            is_taken = key.lower() in map(str.lower, await self.list(""))
            return not is_taken and await super().put_if_absent(key, data)

    assert examined(IgnoresCase())[1] == {}


def test_calls_that_fail_now_and_then_are_repeated_and_counted():
    found, states = examined(FaultyMailbox(MemoryMailbox(), fail_randomly(Random(5), 0.02)))
    assert (found.usable, states) == (True, {"failures": "warning"})


def test_a_store_that_takes_one_write_a_second_to_a_key_is_usable():
    written = {}

    def seconds(call):
        now = asyncio.get_running_loop().time()
        if call.operation == "put_if_absent":
            if now - written.get(call.key, -9) < 1:
                raise MailboxUnavailable("429")
            written[call.key] = now
        return 0

    assert examined(Slow(seconds), seconds=10)[1] == {"failures": "warning"}


def test_a_throttled_store_is_slow_and_not_faulty():
    free_at = 0.0

    def eight_a_second(_):
        nonlocal free_at
        now = asyncio.get_running_loop().time()
        if now < free_at - 1:
            raise MailboxUnavailable("SlowDown")
        free_at = max(free_at, now) + 1 / 8
        return 0

    found, states = examined(box := Slow(eight_a_second), keys=1100, seconds=80)
    assert (found.usable, states["many keys"], keys_of(box)) == (True, "skipped", [])


def test_a_store_is_not_called_usable_if_time_ran_out_and_nothing_is_left():
    found, states = examined(box := Slow(lambda _: 0.2), seconds=0.3)
    assert (found.usable, set(states.values()), keys_of(box)) == (False, {"skipped"}, [])


@pytest.mark.parametrize(("refusals", "state"), [(1, "skipped"), (10_000, "fault")])
def test_an_upload_is_a_fault_only_if_it_keeps_failing(refusals, state):
    errors = [MailboxUnavailable("SlowDown")] * refusals

    def seconds(call):
        is_upload = call.operation == "put_if_absent" and "blobs/" in call.key
        if is_upload and errors:
            raise errors.pop()
        return 1e6 * is_upload

    states = examined(Slow(seconds))[1]
    assert (states["large object"], "tidy" in states) == (state, state == "skipped")


def test_a_store_that_falls_silent_is_a_fault():
    calls = []
    box = Slow(lambda call: calls.append(call) or 1e6 * (len(calls) > 250))
    found, states = examined(box)
    assert (found.usable, states["still reachable"], states["tidy"]) == (False, "fault", "warning")


@pytest.mark.parametrize("served", [1000, 100])
def test_the_cleanup_goes_on_for_as_long_as_objects_disappear(served):
    turns = iter(range(served))

    class OneByOne(MemoryMailbox):
        async def delete(self, keys, /):
            for key in keys:
                await asyncio.sleep(1e6 if next(turns, None) is None else 1)
                await super().delete([key])

    states = examined(box := OneByOne(), keys=200)[1]
    assert ("tidy" in states, bool(keys_of(box))) == (served == 100,) * 2


def test_a_folder_that_did_not_exist_is_removed(cli, monkeypatch):
    monkeypatch.setattr(checks, "RACES", 1)
    ended = cli(f"doctor not/there {QUICK}")
    assert (ended.status, list(Path().iterdir())) == (0, [])
    assert "$" not in ended.out


def test_prices_are_quoted_unless_the_store_is_a_disk(cli):
    assert "a month of training: $6.61" in cli("doctor --nodes 2").out
    assert "$" not in cli("doctor --ssh --nodes 2").out
    assert "egress" in cli("doctor --ssh --nodes 2 --price-egress 0.05").out


def test_the_gpu_needs_at_most_half_a_gibibyte(cli):
    command = "doctor --params 1B --dtype bf16 --fragments 20"
    assert cli(f"{command} --json").json["gpu_bytes"] == 2**29
    assert "512.0 MiB of that GPU's memory" in cli(command).out


@pytest.mark.parametrize(("nodes", "steps", "intervals"), [(4, 800, 2), (4, 4000, 10), (2, 200, 1)])
def test_a_job_of_few_sync_intervals_is_predicted(nodes, steps, intervals, cli):
    command = f"doctor --nodes {nodes} --sync-every 100 --steps {steps}"
    assert cli(f"{command} --json").json["job_intervals"] == intervals
    assert ("fewer nodes" in cli(command).out) == (intervals == 2)


@pytest.mark.full_size
def test_the_run_at_the_address_is_priced_unless_flags_say_otherwise(cli, monkeypatch):
    monkeypatch.setattr(checks, "RACES", 1)
    history(3, learners=lambda number: "abc"[number:], step_seconds=4.0)
    stored = PlannedRun(3, 6, sync_every=20, fragments=2, step_seconds=4.0, delta_dtype="F16")
    assert PlannedRun(**cli(f"doctor run --json {QUICK}").json["plan"]) == stored
    found = cli(f"doctor run --nodes 2 --sync-every 1 --precision F4 --json {QUICK}").json["plan"]
    assert PlannedRun(**found) == replace(
        stored, nodes=2, sync_every=1, fragments=1, delta_dtype="F4"
    )


def test_a_file_is_no_store(cli):
    Path("file").touch()
    assert cli("doctor file").status == 1


def test_the_json_has_the_expected_keys(cli):
    estimates = cli("doctor --sync-every 4 --json").json
    found = cli(f"doctor memory://keys --sync-every 4 --json {QUICK}").json
    assert estimates.keys() == {
        *("plan", "round", "stored_bytes", "link_megabits", "monthly_dollars", "memory"),
        *("arithmetic", "gpu_bytes"),
    }
    assert "in fused kernels, from numba" in estimates["arithmetic"]
    assert found.keys() == {"url", "usable", "verdict", "findings", "latency_ms", *estimates}
    assert found["findings"][0].keys() == {"check", "state", "detail", "advice"}
    assert found["latency_ms"]["put"].keys() == {"operation", "median", "p95"}
    assert found["round"].keys() == {"seconds", "puts", "lists", "gets", "received_bytes"}
    assert found["monthly_dollars"].keys() == {"PUT", "LIST", "GET", "storage", "egress", "uploads"}
    assert found["link_megabits"].keys() == {"follower", "closer"}
    assert (found["usable"], found["plan"]["fragments"]) == (True, 4)


@pytest.mark.parametrize(
    "change",
    [{"sync_every": 400}, {"fragments": 5}, {"poll": 60.0}, {"nodes": 2}, {"delta_dtype": "F4"}],
)
def test_each_saving_lowers_the_bill(change):
    """Nodes ask when they expect an object, so only polls that approach a round's length save."""
    usual = PlannedRun(nodes=4, parameters=350_000_000, fragments=10)
    dollars = [
        sum(monthly_dollars(x, Prices()).values()) for x in (replace(usual, **change), usual)
    ]
    assert dollars[0] < dollars[1]


@pytest.mark.parametrize(
    ("flags", "periods", "limit"),
    [
        ("--params 1B --uplink 20 --downlink 100", [273, 273, 221], "uplink"),
        # With the fused F4 kernels' costs, arithmetic no longer limits 8 nodes, but it limits 32.
        ("--params 7B --nodes 8 --uplink 1e4", [62, 62, 62], "overhead"),
        ("--params 7B --nodes 32 --uplink 1e5", [99, 99, 94], "arithmetic"),
        ("--uplink 1e4 --sync-every 90", [90] * 3, ""),
        ("--params 1B --uplink 1e4 --poll 1", [72, 72, 72], "polls"),
        # Rounds may take a twelfth of a loop's time (MOST_OVERHEAD), which 16 steps would exceed.
        ("--params 1B --uplink 1e4", [24, 24, 24], "overhead"),
        ("--params 4M --uplink 10 --step-seconds 2", [23, 5, 4], "delay"),
    ],
)
@pytest.mark.one_case
def test_the_period_follows_the_speed_of_the_link(cli, flags, periods, limit):
    found = cli(f"doctor --nodes 3 {flags} --json").json
    assert [choice["sync_every"] for choice in found["choices"]] == periods
    assert (found["plan"]["sync_every"], found["choices"][0]["limit"]) == (periods[0], limit)
    shown = cli(f"doctor --nodes 3 {flags}").out
    assert ("merge`" in shown) == (periods[2] < periods[1])
    assert (f"limited by {limit}" in shown) == bool(limit)


def test_thin_commits_spare_the_closers_link(cli):
    flags = "doctor --params 1B --sync-every 100 --json"
    formats = ("--commit-precision none", "--full-every 16")
    fat, thin = (cli(f"{flags} {x}").json["link_megabits"] for x in formats)
    # Bits a parameter in 100 s: 4.25 + 32 + 32, and 4.25 + 32 / 16.
    assert (fat["closer"], thin["closer"]) == pytest.approx((682.5, 62.5), abs=0.001)
    assert cli(f"doctor {' '.join(formats)}").status == cli("doctor --downlink 5").status == 2


def test_a_given_period_keeps_the_formats_that_the_run_would_choose(cli):
    assert "$6,157" in cli("doctor --nodes 8 --params 350M --sync-every 200 --step-seconds 0.5").out


def test_a_months_bill_is_for_the_period_that_grows_in_a_bucket(cli):
    free, fixed = (
        cli(f"doctor --poll 1 --price-egress 1 --json {x}").json
        for x in ("--nodes 2", "--sync-every 200")
    )
    assert free["plan"]["sync_every"] == 30
    # The first 80,000 steps have 400 + 400 · ln(200 / 30) periods, and not 400 of 13,140.
    ratio = free["monthly_dollars"]["egress"] / fixed["monthly_dollars"]["egress"]
    assert ratio == pytest.approx(1.058, abs=0.005)


@pytest.mark.full_size
def test_a_large_tensor_of_a_file_or_a_run_lengthens_the_period(cli, monkeypatch):
    monkeypatch.setattr(checks, "RACES", 1)
    model = {f"w{n}": np.zeros(10_000 if n else 140_000, "f4") for n in range(8)}
    save_file(model | {"counter": np.zeros(1, "i8")}, "model.safetensors")
    gm.Session(model, "run").close()
    sources = ("--params 210k", "--model model.safetensors", "--model .", f"run {QUICK}")
    even, *real = (cli(f"doctor {x} --uplink 0.1 --json").json["plan"] for x in sources)
    longer = 4 / 3 * even["sync_every"]
    assert real == [even | {"sync_every": pytest.approx(longer, rel=0.01)}] * 3
    assert cli("doctor --model run").status == cli("doctor --model . --params 1").status == 2


@pytest.mark.full_size
def test_a_large_tensor_that_is_cut_does_not_lengthen_the_period(cli, monkeypatch):
    monkeypatch.setattr(checks, "RACES", 1)
    monkeypatch.setattr("gradientmail.algorithm.auto.CUT_FROM", 0)
    model = {"embed": np.zeros((2000, 100), "f4"), "head": np.zeros(10_000, "f4")}
    save_file(model, "model.safetensors")
    gm.Session(model, "run").close()
    gm.Session(model, "uncut", algorithm=gm.DiLoCo.auto(cut_tensors=False)).close()
    sources = ("--params 210k", "--model model.safetensors", f"run {QUICK}", f"uncut {QUICK}")
    even, *cut, uncut = (
        cli(f"doctor {source} --uplink 0.1 --json").json["plan"] for source in sources
    )
    assert cut == [even | {"sync_every": pytest.approx(even["sync_every"], rel=0.05)}] * 2
    assert uncut["fragments"] == 2


def test_egress_counts_the_bytes_that_the_nodes_read():
    plan = PlannedRun(nodes=4, parameters=350_000_000, fragments=10)
    # 3 followers read 140 MB of commits and the closer 3 deltas of 140 MB, every 10 s.
    dollars = monthly_dollars(plan, Prices(egress=0.09))["egress"]
    assert dollars == pytest.approx(6 * 0.14 * 262_800 * 0.09)


def test_large_payloads_are_several_requests():
    small, large = (requests_of(PlannedRun(2, count, 40, 4)) for count in (4_000_000, 400_000_000))
    # 400 MB go in 16 parts, with one request to begin and one to end.
    assert large.puts - small.puts == 4 * (2 + 16 - 1)
    assert large.gets - small.gets == pytest.approx(2 * (16 - 1))


def test_uploads_have_a_price_and_a_line(cli):
    flags = "doctor --nodes 8 --params 1B --sync-every 200"
    gigabytes = (7 + 1) * 4.25 / 8 + 4 / 32  # seven deltas, an update, sometimes a whole commit
    dollars = cli(f"{flags} --price-uploads 0.09 --json").json["monthly_dollars"]["uploads"]
    assert dollars == pytest.approx(0.09 * gigabytes * 730 * 3600 / 200, rel=0.001)
    assert f"${dollars:,.0f} for uploads" in cli(flags).out


def test_over_ssh_the_hosts_link_carries_the_commits_of_all_other_nodes(cli):
    flags = "doctor --params 1B --nodes 4 --uplink 20 --downlink 100"
    bucket = cli(f"{flags} --json").json
    ssh = cli(f"{flags} --ssh --json").json
    periods = {choice["name"]: choice["sync_every"] for choice in ssh["choices"]}
    # Three copies of 4.25 bits a parameter at 20 Mbit/s, and one of 24 rounds to spare.
    assert periods["defaults"] == pytest.approx(3 * 4250 / 20 * 25 / 24, rel=0.01)
    assert periods["thin with a bucket"] == bucket["choices"][1]["sync_every"]
    assert periods["thin with merge"] == bucket["choices"][2]["sync_every"]
    assert ssh["link_megabits"]["closer"] == pytest.approx(3 * ssh["link_megabits"]["follower"])
    assert ssh["round"]["received_bytes"] == pytest.approx(
        bucket["round"]["received_bytes"] / 2, 0.01
    )
    shown = cli(f"{flags} --ssh").out
    assert "host's link" in shown
    assert f"bucket makes it {periods['thin with a bucket']} steps" in shown
