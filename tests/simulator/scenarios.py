"""A scenario lists the nodes and faults of a simulated run, drawn from a seed or written out.

Scenarios are immutable. Each gives the same sequence of writes and deletes on every machine.
"""

import math
from dataclasses import dataclass, replace
from functools import partial
from random import Random
from typing import Literal, get_args

from tests.simulator.store import Connection

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.node.settings import ExtendedSettings

type BasicFault = Literal[
    "crash", "pause", "partition", "outage", "leave", "twin", "vandal", "not_finite"
]
type FurtherFault = Literal["signal", "merger", "taken_out"]
type FaultKind = BasicFault | FurtherFault | Literal["end_run"]

BASIC_FAULTS = get_args(BasicFault.__value__)
"""The kinds that ``faulty_scenario`` draws. Another one would change what every seed gives."""
FURTHER_FAULTS = get_args(FurtherFault.__value__)
"""The kinds that ``random_scenario`` adds."""
PERFECT = Connection()
SAMPLES_A_STEP = 8


@dataclass(frozen=True, slots=True)
class Fault:
    """A fault that a simulation injects, of one of these kinds.

    * ``crash``: the node ends as by SIGKILL, and restarts after ``seconds``.
    * ``pause``: the node is stopped for ``seconds``.
    * ``partition``: the node cannot reach the store for ``seconds``.
    * ``outage``: no node can reach the store for ``seconds``.
    * ``leave``: the node leaves cleanly and joins again.
    * ``twin``: a second process joins with the node's id, and replaces the first.
    * ``vandal``: invalid snapshots and foreign objects appear.
    * ``not_finite``: one value in each of the node's tensors becomes NaN.
    * ``signal``: as ``leave``, after a ``stop_on`` signal.
    * ``merger``: ``gradientmail merge`` runs for ``seconds`` on a link like the node's, then dies.
    * ``taken_out``: ``gradientmail stop --node`` names the node. It trains on for ``seconds``,
      leaves, and is let in again.
    * ``end_run``: the node evaluates for ``seconds``, and then calls ``end_run``.
    """

    at_seconds: float
    kind: FaultKind
    node: int
    seconds: float = 10.0
    again: bool = True
    """Whether the node comes back, after it has crashed or left."""


type CallStrike = Literal["lost before", "lost after", "crash before", "crash after", "pause after"]
"""How a store call can go wrong, before or after the store acts."""
type WorkStrike = Literal["work before", "work after"]
"""Whether a background job raises ``MemoryError`` before or after it has done its work."""
type StrikeKind = CallStrike | WorkStrike
type Counted = Literal["all", "ending", "seals"]
"""Which store calls a strike counts: all, those once the run's end is due, or of these only the
seals and the commits that race with them."""

CALL_STRIKES = get_args(CallStrike.__value__)
WORK_STRIKES = get_args(WorkStrike.__value__)


@dataclass(frozen=True, slots=True)
class Strike:
    """An injected failure of a node's ``number``-th store call or background job (from 1)."""

    node: int
    number: int
    how: StrikeKind
    among: Counted = "all"


@dataclass(frozen=True, slots=True)
class NodeScenario:
    """A simulated node's name, start time, speed and connection."""

    name: str
    joins_at: float = 0.0
    step_seconds: float = 1.0
    clock_rate: float = 1.0
    connection: Connection = PERFECT
    overrun_steps: int = 0
    """The steps that the node makes after it has seen the run's end."""
    evaluation_seconds: float = 0.0


@dataclass(frozen=True, slots=True)
class Formats:
    """The dtypes, buffers and compression of a simulated run's models and payloads.

    The dtypes of pseudo-gradients and commits are options of the algorithm instead.
    """

    parameters: tuple[str, ...] = ("F32",)
    """The dtype of each tensor: F32, F16 or BF16. If there are more tensors than entries, the
    entries repeat."""
    compressed: tuple[bool, ...] = (False,)
    """Whether each node compresses its payloads. If there are more nodes
    than entries, the entries repeat."""
    buffers: bool = False
    """Whether models have buffers, which are averaged."""


PLAIN = Formats()


@dataclass(frozen=True, slots=True)
class Scenario:
    """Everything that defines a simulated run: its options, its nodes and the faults to inject.

    Faults begin within the first ``seconds``. When they are over, the nodes converge and leave.
    """

    algorithm: DiLoCo
    nodes: tuple[NodeScenario, ...]
    faults: tuple[Fault, ...] = ()
    strikes: tuple[Strike, ...] = ()
    seconds: float = 60.0
    seed: int = 0
    poll_interval: float = 0.5
    lease_every: float = 3.0
    lease_timeout: float = 9.0
    formats: Formats = PLAIN
    deals_data: bool = False
    """Whether the nodes share one data set through a cursor."""
    evaluate_every: int | None = None
    """The steps from one evaluation of a node to its next; None if the nodes store none."""
    restart_seconds: float = 1.0
    """The time from a strike's crash to the node's restart; infinite for none before the end."""

    @property
    def has_end(self) -> bool:
        """Whether the run ends, by its length or on request."""
        is_requested = any(fault.kind == "end_run" for fault in self.faults)
        return is_requested or self.algorithm.total_samples is not None

    def settings(self, name: str, number: int) -> ExtendedSettings:
        """The settings of the node with this number."""
        compressed = self.formats.compressed[number % len(self.formats.compressed)]
        return ExtendedSettings(
            name, self.poll_interval, self.lease_every, self.lease_timeout, compressed
        )


ALGORITHMS = (
    DiLoCo(sync_every=4, fragments=2),
    DiLoCo(sync_every=6, fragments=3, quorum_size=2),
    DiLoCo(sync_every=6, fragments=2, in_flight=1, quorum_size=3),
    DiLoCo(sync_every=5, fragments=2, mixing=0.5, quorum_size=2),
    DiLoCo(sync_every=4, fragments=2, overlap_steps=0),
    DiLoCo(sync_every=6, fragments=3, in_flight=3, overlap_steps=2, quorum_size=2),
    DiLoCo(sync_every=3, fragments=1, in_flight=1, flush_on_close=True),
)


def random_scenario(seed: int) -> Scenario:
    """Draw 1 to 4 nodes, up to 9 faults within 40 or 80 seconds, and random formats.

    Half of the scenarios shard data, half have evaluations, and half use ``DiLoCo.auto``.
    """
    scenario = faulty_scenario(seed)
    random = Random(f"more {seed}")
    faults = list(scenario.faults)
    for kind in FURTHER_FAULTS:
        seconds = random.choice((0, 0, 0, 10, 40))
        if seconds:
            at_seconds = random.uniform(0, scenario.seconds)
            node = random.randrange(len(scenario.nodes))
            faults.append(Fault(at_seconds, kind, node, seconds))
    scenario = replace(
        scenario,
        faults=tuple(faults),
        deals_data=random.choice((False, True)),
        evaluate_every=random.choice((None, None, 1, 7)),
    )
    if seed % 4 == 0:
        scenario = replace(scenario, algorithm=DiLoCo.auto())
    elif seed % 4 == 2:
        scenario = with_several_rounds_a_step(scenario)
    return with_random_formats(scenario, seed)


ENDING_ALGORITHMS = (
    DiLoCo.auto(fragments=2),
    DiLoCo(sync_every=2, fragments=1, flush_on_close=True),
    DiLoCo(sync_every=4, fragments=2, quorum_size=2),
    DiLoCo(sync_every=4, fragments=2, overlap_steps=0, flush_on_close=True),
    DiLoCo(sync_every=4, fragments=2, commit_dtype="F32", full_every=2, flush_on_close=True),
)
ENDING_FAULTS = ("crash", "pause", "partition", "outage", "leave", "signal", "twin", "merger")


def ending_scenario(seed: int) -> Scenario:
    """Draw a run of a few rounds, which reaches its length, or is ended by a node, or both.

    Nodes may overrun the end, or evaluate through it. Soon after the end is due, one store call of
    the first node goes wrong. That node is usually the aggregator.
    """
    random = Random(f"ending {seed}")
    count = random.choice((2, 2, 2, 3))
    seconds = 8.0
    link = Connection(latency_seconds=0.05, jitter_seconds=random.choice((0.0, 0.3)))
    nodes = tuple(
        NodeScenario(
            name=f"n{number}",
            joins_at=float(number),
            step_seconds=random.choice((1.0, 1.0, 2.0)),
            connection=link,
            overrun_steps=random.choice((0, 0, 1, 8)),
            evaluation_seconds=random.choice((0.0, 0.0, 6.0)),
        )
        for number in range(count)
    )

    def fault(kind: FaultKind) -> Fault:
        at_seconds = random.uniform(0.0, seconds)
        return Fault(at_seconds, kind, random.randrange(count), random.choice((0.0, 3.0, 20.0)))

    faults = [fault(random.choice(ENDING_FAULTS)) for _ in range(random.choice((0, 0, 1)))]
    total = random.choice((None, random.randrange(1, 12) * SAMPLES_A_STEP))
    if total is None or random.random() < 0.2:
        faults.append(fault("end_run"))
    how = random.choice(CALL_STRIKES)
    strike = Strike(0, random.randrange(1, 45), how, "ending")
    if random.random() < 0.4:
        strike = Strike(0, random.choice((1, 2)), how, "seals")
    return Scenario(
        algorithm=replace(random.choice(ENDING_ALGORITHMS), total_samples=total),
        nodes=nodes,
        faults=tuple(faults),
        strikes=(strike,),
        seconds=seconds,
        seed=seed,
        poll_interval=1.0,
        lease_every=6.0,
        lease_timeout=15.0,
        evaluate_every=random.choice((None, 3)),
        restart_seconds=random.choice((1.0, math.inf)),
    )


def with_several_rounds_a_step(scenario: Scenario) -> Scenario:
    """Make the steps so slow, and the links so quick, that a sync interval fits into one step."""
    nodes: list[NodeScenario] = []
    for node in scenario.nodes:
        link = Connection(latency_seconds=0.02, failures=node.connection.failures)
        nodes.append(replace(node, step_seconds=node.step_seconds + 5.0, connection=link))
    algorithm = DiLoCo.auto(fragments=3, in_flight=3)
    return replace(scenario, algorithm=algorithm, nodes=tuple(nodes))


def with_random_formats(scenario: Scenario, seed: int) -> Scenario:
    """For half of all seeds, give the scenario random formats. Its faults stay the same."""
    random = Random(f"formats {seed}")
    if random.random() < 0.5:
        return scenario
    kept = scenario.algorithm.commit_dtype
    algorithm = replace(
        scenario.algorithm,
        delta_dtype=random.choice((None, None, "F32", "F16", "BF16", "F8_E4M3", "F4", "F4")),
        commit_dtype=random.choice((kept, kept, kept, "F16", "BF16", "F8_E4M3", "F4", "F4")),
    )
    if algorithm.commit_dtype is not None:
        algorithm = replace(algorithm, full_every=Random(f"thin {seed}").choice((None, 2, 5)))
    formats = Formats(
        parameters=random.choice(
            (("F32",), ("F32",), ("F16",), ("BF16",), ("BF16", "F32"), ("F32", "F16", "BF16"))
        ),
        compressed=random.choice(((False,), (True,), (False, True))),
        buffers=random.random() < 0.4,
    )
    return replace(scenario, algorithm=algorithm, formats=formats)


def faulty_scenario(seed: int) -> Scenario:
    """Draw a scenario that uses only F32. In a third of them, commits also carry the update."""
    random = Random(f"plan {seed}")
    count = random.choice((1, 2, 2, 3, 3, 4))
    seconds = random.choice((40.0, 80.0))
    link = Connection(
        latency_seconds=random.choice((0.0, 0.05, 0.4)),
        jitter_seconds=random.choice((0.0, 0.1, 1.0)),
        bytes_per_second=random.choice((float("inf"), 2000.0)),
        failures=random.choice((0.0, 0.0, 0.1)),
        timeout_seconds=2.0,
    )
    nodes = tuple(
        NodeScenario(
            name=f"n{number}",
            joins_at=0.0 if number == 0 else random.choice((0.0, 0.3, 15.0)),
            step_seconds=random.choice((0.5, 1.0, 1.0, 3.0)),
            clock_rate=random.choice((0.9, 1.0, 1.0, 1.1)),
            connection=link,
        )
        for number in range(count)
    )
    faults = tuple(
        Fault(
            at_seconds=round(random.uniform(0.0, seconds), 3),
            kind=random.choice(BASIC_FAULTS),
            node=random.randrange(count),
            seconds=random.choice((0.2, 5.0, 15.0, 40.0)),
            again=random.random() < 0.8,
        )
        for _ in range(random.randrange(7))
    )
    algorithm = replace(random.choice(ALGORITHMS), commit_dtype=random.choice((None, None, "F32")))
    strikes = tuple(
        Strike(
            node=random.randrange(count),
            number=random.randrange(1, 200),
            how=random.choice(WORK_STRIKES),
        )
        for _ in range(random.choice((0, 0, 1, 3)))
    )
    return Scenario(algorithm, nodes, faults, strikes, seconds=seconds, seed=seed)


def long_scenario(seed: int) -> Scenario:
    """Draw a scenario of several hours, in which many short-lived nodes join and are killed.

    Each short-lived node has a unique id, like a session with the default id. One or two other
    nodes run throughout. One more node is paused for so long that the aggregator deletes its lease.
    Each round takes minutes, which keeps the number of rounds small.
    """
    random = Random(f"long plan {seed}")
    steady_count = random.choice((1, 2))
    short_lived_count = random.choice((8, 20))
    seconds = 3600.0 * random.choice((2.0, 3.0))
    link = Connection(latency_seconds=random.choice((0.0, 0.4)), failures=random.choice((0.0, 0.1)))
    slow_node = partial(NodeScenario, step_seconds=30.0, connection=link)
    long_lived = [
        slow_node(f"n{number}", clock_rate=random.choice((0.9, 1.0)))
        for number in range(steady_count + 1)
    ]
    short_lived = [
        slow_node(f"p{number}", joins_at=random.uniform(0.0, seconds))
        for number in range(short_lived_count)
    ]
    kills = [
        Fault(node.joins_at + random.choice((1.0, 80.0, 200.0)), "crash", number, again=False)
        for number, node in enumerate(short_lived, len(long_lived))
    ]
    pause = Fault(
        at_seconds=random.uniform(60.0, 900.0),
        kind="pause",
        node=len(long_lived) - 1,
        seconds=random.choice((4200.0, 5400.0)),
    )
    return Scenario(
        algorithm=random.choice(ALGORITHMS),
        nodes=(*long_lived, *short_lived),
        faults=(*kills, pause),
        seconds=seconds,
        seed=seed,
        poll_interval=5.0,
        lease_every=30.0,
        lease_timeout=90.0,
    )
