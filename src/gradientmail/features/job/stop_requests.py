"""Reads the requests of ``gradientmail stop``, and decides after which round the nodes leave."""

from bisect import bisect_left
from collections.abc import Sequence
from itertools import takewhile

from gradientmail.core.exchange.records import RoundRecord
from gradientmail.features.job.fields import JobRound
from gradientmail.features.job.keys import STOPS, parse_stop_key


class StopRequests:
    """The requests of ``gradientmail stop`` in the mailbox, and the last round that they imply.

    It does no I/O.
    """

    def __init__(self, in_flight: int) -> None:
        self._in_flight = in_flight
        self._asked: set[tuple[str, int]] = set()
        """Each request's unit, "round" or "samples", and the number after which the run stops."""
        self._joined_at: tuple[int, int] | None = None
        """The run's newest round and its samples when this node joined; None until then."""
        self.round: int | None = None
        """The round after which the run stops; None unless a stop was requested."""

    def begin(self, last: RoundRecord | None) -> None:
        """Note the newest record when the node joins. Stop points already passed are ignored."""
        self._joined_at = _point_of(last)
        self.decide(last)

    def observe(self, keys: Sequence[str], last: RoundRecord | None) -> None:
        """Read the requests from a sorted listing of ``leases/``."""
        later = keys[bisect_left(keys, STOPS) :]
        stops = takewhile(lambda key: key.startswith(STOPS), later)
        asked = {stop for stop in map(parse_stop_key, stops) if stop is not None}
        if asked != self._asked:
            self._asked = asked
            self.round = None
            self.decide(last)

    def is_passed(self, last: RoundRecord) -> bool:
        """Whether the run has reached the point of a request."""
        reached = {"round": last.round, "samples": JobRound.of(last).samples or 0}
        return any(number <= reached[unit] for unit, number in self._asked)

    def decide(self, last: RoundRecord | None) -> None:
        """Update ``round`` from the requests and the newest record.

        Once the run reaches a requested sample count, it stops ``in_flight`` rounds later. Later
        records do not move that round.
        """
        joined_round, joined_samples = self._joined_at or _point_of(last)
        rounds = {number for unit, number in self._asked if unit == "round"}
        ends = {number for unit, number in self._asked if unit == "samples"}
        if last is not None and any(
            joined_samples < end <= (JobRound.of(last).samples or 0) for end in ends
        ):
            rounds.add(last.round + self._in_flight if self.round is None else self.round)
        self.round = min((number for number in rounds if number > joined_round), default=None)


def _point_of(last: RoundRecord | None) -> tuple[int, int]:
    return (-1, 0) if last is None else (last.round, JobRound.of(last).samples or 0)
