"""Applies ``algorithm/guard.py`` to a round. All that it remembers is in the recent records."""

from collections.abc import Iterable, Mapping
from dataclasses import astuple
from statistics import fmean

from gradientmail.algorithm import guard
from gradientmail.exchange.records import Direction, RoundRecord, Usual
from gradientmail.run import Fragment, Run

FEW = 16
"""The norm of fewer elements than this scatters too widely to raise a suspicion."""


class Guard:
    """The verdicts on one round's deltas."""

    def __init__(
        self,
        run: Run,
        fragment: Fragment,
        history: Iterable[RoundRecord],
        moves: Mapping[str, guard.Move],
    ) -> None:
        """``history`` holds the records of the last three periods.

        A learner that is alone in its round is judged only if it had a long delta beside others in
        these. So it cannot spoil their model as they leave, but it can train on without them.
        """
        self._history = sorted(history, key=lambda record: record.round, reverse=True)
        self._fragment = fragment.index
        moves = {learner: move for learner, move in moves.items() if move.norm}
        earlier = (record.usual for record in self._history if record.fragment == fragment.index)
        last = next(earlier, None)
        reference = guard.Move(*astuple(last)) if last else None
        self.long = guard.long_deltas(moves, reference)
        """The learners to ``judge``, with their ratios."""

        def can_accuse(index: int, learners: int) -> bool:
            elements = sum(spec.count for spec in run.trained(run.fragments[index]))
            return learners > 1 and elements >= FEW

        if self.long and not can_accuse(fragment.index, len(moves)):
            rounds = (
                record
                for record in self._history
                if can_accuse(record.fragment, len(record.participants))
            )
            suspects = {
                participant.learner
                for record in rounds
                for participant in record.participants
                if participant.scale < 1
            }
            self.long = {
                learner: ratio for learner, ratio in self.long.items() if learner in suspects
            }
        ordinary = [move for learner, move in moves.items() if learner not in self.long]
        after = guard.next_reference(ordinary, reference)
        self.reference = Usual(after.norm, after.steps, after.tokens) if after else None
        """The fragment's reference after this round."""

    def judge(self, learner: str, sketch: bytes) -> tuple[float, Direction]:
        """The factor for a long delta, and what the record keeps of it.

        The persistence is the mean over all fragments in which the learner's last delta was long,
        and unknown until each has a cosine: some tensors persist even in a sick learner.
        """
        newest: dict[int, Direction | None] = {}
        for record in self._history:
            for participant in record.participants:
                if participant.learner == learner:
                    newest.setdefault(record.fragment, participant.direction)
        last = newest.get(self._fragment)
        cosine = guard.cosine(sketch, bytes.fromhex(last.sketch)) if last else None
        direction = Direction(sketch.hex(), cosine)
        newest[self._fragment] = direction
        cosines = [entry.cosine for entry in newest.values() if entry]
        known = [value for value in cosines if value is not None]
        persistence = fmean(known) if known == cosines else None
        return guard.scale(self.long[learner], persistence), direction
