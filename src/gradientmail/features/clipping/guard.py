"""Applies outlier clipping (the guard) to one round's pseudo-gradients (deltas).

The formulas are in ``formulas.py``. Its only state is the recent round records.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import astuple
from statistics import fmean

from gradientmail.algorithm.run import ConfiguredRun
from gradientmail.core.exchange.records import RoundRecord
from gradientmail.core.run import Fragment
from gradientmail.features.clipping import formulas as guard
from gradientmail.features.clipping.fields import ClippedParticipant, ClippedRound, Direction, Usual

FEW = 16
"""The norm of fewer elements than this is too noisy to identify an outlier."""


class Guard:
    """Outlier clipping for one round: finds pseudo-gradients with too large a norm (``long``).

    It then chooses the factor that scales each of them down.
    """

    def __init__(
        self,
        run: ConfiguredRun,
        fragment: Fragment,
        history: Iterable[RoundRecord],
        moves: Mapping[str, guard.Move],
    ) -> None:
        """``history`` holds the records of the last three periods.

        A learner that is alone in its round is checked only if, in those records, it was clipped in
        a round with other learners. So it cannot damage their model as they leave, but it can keep
        training without them.
        """
        self._history = sorted(
            map(ClippedRound.of, history), key=lambda record: record.round, reverse=True
        )
        self._fragment = fragment.index
        self._fragments = len(run.fragments)
        self._is_cut = bool(run.algorithm.cut_tensors)
        self._all_moves = moves
        moves = {learner: move for learner, move in moves.items() if move.norm}
        self._moves = moves
        earlier = (record.usual for record in self._history if record.fragment == fragment.index)
        self.usual = next(earlier, None)
        """The fragment's reference before this round."""
        reference = guard.Move(*astuple(self.usual)) if self.usual else None
        self._reference = reference
        self.long = guard.long_deltas(moves, reference)
        """The outliers to ``judge``: each learner, and its norm relative to the reference."""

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
                if participant.merged_share < 1
            }
            self.long = {
                learner: ratio for learner, ratio in self.long.items() if learner in suspects
            }

    def next_reference(self) -> Usual | None:
        """The fragment's reference after this round."""
        ordinary = [move for learner, move in self._moves.items() if learner not in self.long]
        after = guard.next_reference(ordinary, self._reference)
        return Usual(after.norm, after.steps, after.tokens) if after else None

    def periods(self) -> dict[str, guard.Move]:
        """Return each learner's movement over the last period.

        A learner that is not in ``long`` is included only if all its fragments are known.
        """
        parts = defaultdict[str, dict[int, guard.Move]](dict)
        for learner, move in self._all_moves.items():
            parts[learner][self._fragment] = move
        for record in self._history:
            for part in map(ClippedParticipant.of, record.participants):
                move = guard.Move(part.length or 0.0, part.steps, part.tokens)
                parts[part.learner].setdefault(record.fragment, move)
        return {
            learner: guard.whole_period(moves.values())
            for learner, moves in parts.items()
            if learner in self.long or len(moves) == self._fragments
        }

    def confirm(self, *measures: Mapping[str, guard.Move]) -> None:
        """Drop the outliers that are none by any of the other ``measures`` of the nodes' movement.

        Each that remains gets the lower of its ratio and its highest one by those measures.
        """
        moving = ({name: move for name, move in one.items() if move.norm} for one in measures)
        found = [guard.long_deltas(moves, reference=None) for moves in moving]
        self.long = {
            learner: min(ratio, max(ratios.get(learner, 0.0) for ratios in found))
            for learner, ratio in self.long.items()
            if any(learner in ratios for ratios in found)
        }

    def judge(self, learner: str, sketch: bytes) -> tuple[float, Direction]:
        """Return the scale factor for an outlier, and the direction to store in the record.

        The persistence is the mean cosine between consecutive deltas, over all fragments in which
        the learner's last delta was an outlier. It is unknown until each of them has a cosine,
        because some tensors keep their direction even in a faulty learner. With ``cut_tensors``,
        the cosines are weighted by the squared norms, because a slice that only gets weight decay
        always keeps its direction.
        """
        newest: dict[int, ClippedParticipant] = {}
        for record in self._history:
            if part := record.part_of(learner):
                newest.setdefault(record.fragment, ClippedParticipant.of(part))
        last = newest.pop(self._fragment, None)
        cosine = None
        if last and last.direction:
            cosine = guard.cosine(sketch, bytes.fromhex(last.direction.sketch))
        entries = [(cosine, self._moves[learner].norm)]
        entries += [
            (part.direction.cosine, part.length or 0.0)
            for part in newest.values()
            if part.direction
        ]
        known = [value for value, _ in entries if value is not None]
        weights = [length**2 if self._is_cut else 1.0 for _, length in entries]
        persistence = fmean(known, weights) if len(known) == len(entries) else None
        return guard.scale(self.long[learner], persistence), Direction(sketch.hex(), cosine)
