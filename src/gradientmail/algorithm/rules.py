"""The additions to published DiLoCo. Only ``rules_of`` knows which of them a run follows.

The published method keeps the outer learning rate, the momentum and the ``carry`` constant. A short
run then moves less far than one machine, and the momentum overshoots when the learning rate falls.
"""

import math
from dataclasses import dataclass, replace

from gradientmail.algorithm.diloco import OUTER_LR, DiLoCo
from gradientmail.algorithm.merge_rules import Sum
from gradientmail.algorithm.option_codec import Generation
from gradientmail.algorithm.rate_factor import MEASURED

CARRY = 0.5
"""The default ``carry``."""
MOMENTUM_CAP = 0.8
"""The momentum of one learner counts with at most this multiple of the norm of its delta."""
LATE_MOMENTUM_CAP = 0.5
"""With a measured gain, the cap falls to this after the warmup. Those nodes have a shorter momentum
of their own, and so noisier deltas."""
LATE_DELTAS = 0.6
"""Learners keep all late steps only while these add up to at most this share of a delta."""
STEPS_TO_FOLLOW = 48
"""A run of unknown length is expected to go on for this many steps."""


@dataclass(frozen=True, slots=True)
class OuterRules:
    """A run's schedules for the outer learning rate, momentum and ``carry``, and related switches.

    Each field is one addition to published DiLoCo, and its default is the published method.
    """

    first_lr: float
    """The outer learning rate η at a fragment's first commit."""
    lr: float
    """The outer learning rate η after the warmup."""
    keep_every: int | None
    warmup: int = 0
    """η and the carry start higher, and fall during a third of this many commits."""
    caps_momentum: bool = False
    """Whether β is lowered when the deltas shrink. Records then hold the norms of their deltas."""
    pair: float = 2
    """In the momentum's cap, two learners count as this many. With 2, long runs at a high rate
    overshoot."""
    grows_horizon: bool = False
    """Whether the momentum's horizon, 1 / (1 − β), grows linearly in the warmup, instead of β."""
    guard: bool = False
    """Whether the aggregator scales down or leaves out harmful deltas."""
    awaits_slow_links: bool = False
    """Whether rounds stay open longer for learners whose uploads are slow."""
    ends_with_mean: bool = False
    """Whether the run's last rounds get the weighted mean: see ``takes_mean``."""
    sums: bool = False
    """Whether the run merges by ``Sum``. Snapshots then report their ``rate_factor``, which decides
    β, and learners carry all their unmerged steps."""
    measures_gain: bool = False
    """Whether η is multiplied by the gain of ``gain.py``."""
    follows_lone_node: bool = False
    """Whether commits are the node's own weights, until a round has several contributions."""

    def earliness(self, commits: int) -> float:
        """How early a fragment with ``k`` commits is: ``e = max(0, 1 − 3k / warmup)``."""
        return max(1 - 3 * commits / self.warmup, 0.0) if self.warmup else 0.0

    def outer_lr(self, commits: int) -> float:
        """The outer learning rate: ``η = lr + (first_lr − lr)·earliness``."""
        return self.lr + (self.first_lr - self.lr) * self.earliness(commits)

    def beta(self, options: DiLoCo, commits: int) -> float:
        """β before its cap. During the warmup either β grows linearly, or its horizon 1 / (1 − β).

        The latter is ``k / (k + 6.7)`` by default: the momentum spans about a seventh of the
        commits so far, which suits a run of any length.
        """
        linear = options.momentum_after(commits)
        return linear / (linear + (1 - options.outer_momentum)) if self.grows_horizon else linear

    def momentum_cap(self, commits: int) -> float:
        """The cap of ``momentum``. With a measured gain, it falls as ``1 / k`` after the warmup."""
        if not self.measures_gain or commits <= self.warmup:
            return MOMENTUM_CAP
        return max(MOMENTUM_CAP * self.warmup / commits, LATE_MOMENTUM_CAP)

    def carry(
        self,
        wanted: float,
        commits: int,
        *,
        late: float,
        learners: int,
        is_short: bool,
        alone: bool = False,
    ) -> float:
        """The share of its unmerged steps that a learner keeps: ``c + (1 − c)·earliness``.

        ``c`` is 0.5, or 0 in a short round. With ``Sum``, or while the run's node is ``alone``, it
        is 1, so that every step counts once. If the user has ``wanted`` another share, that holds.

        ``late`` is the share of the learner's steps on the fragment that the commit lacks. If many
        learners keep many such steps, the model gets worse, so the result is then ``c``.
        """
        if self.sums or alone:
            return 1.0 if wanted == CARRY else wanted
        if self.warmup and wanted != CARRY:
            return wanted
        usual = 0.0 if is_short else wanted
        early = self.earliness(commits) if late * learners <= LATE_DELTAS else 0.0
        return usual + (1 - usual) * early


def rules_of(options: DiLoCo, generation: Generation) -> OuterRules:
    """Return the rules of a run with these options."""
    rules = _rules_of_generation(options, generation)
    if not isinstance(options.merge, Sum):
        return replace(rules, measures_gain=options.rate_factor == MEASURED)
    lr = 1.0 if options.outer_lr == OUTER_LR else options.outer_lr
    return replace(rules, first_lr=lr, lr=lr, ends_with_mean=False, sums=True)


def _rules_of_generation(options: DiLoCo, generation: Generation) -> OuterRules:
    if generation is Generation.PUBLISHED:
        return OuterRules(
            first_lr=options.outer_lr, lr=options.outer_lr, keep_every=options.keep_every or 0
        )
    is_auto = generation is Generation.AUTO
    has_usual_steps = options.outer_lr == OUTER_LR and not options.mixing
    return OuterRules(
        first_lr=1.0 if options.outer_lr == OUTER_LR else options.outer_lr,
        lr=options.outer_lr,
        keep_every=options.keep_every,
        warmup=options.momentum_warmup or 0,
        caps_momentum=True,
        pair=1.4 if is_auto else 2,
        grows_horizon=is_auto,
        ends_with_mean=is_auto,
        follows_lone_node=is_auto and has_usual_steps and bool(options.momentum_warmup),
        guard=options.guard,
        awaits_slow_links=options.overlap_steps is None,  # else all learners would wait too
    )


def takes_mean(samples: int, steps: int, *, done: int, total: int | None) -> bool:
    """Whether a round gets the weighted mean: if less training follows it than its deltas span.

    A merge that goes beyond the mean raises the loss at first, and needs training to pay off. The
    deltas hold ``samples`` from ``steps`` steps each, which brings the run to ``done`` samples.
    Without a ``total``, as much is expected to follow as came before them, and at least
    ``STEPS_TO_FOLLOW``.
    """
    expected = max(done - samples, STEPS_TO_FOLLOW * samples / steps)
    left = expected if total is None else total - done
    return left < samples


def momentum(
    beta: float, *, old: float, deltas: float, learners: float, cap: float = MOMENTUM_CAP
) -> float:
    """``β · min(1, cap·√learners · deltas / old)``: the momentum follows the deltas.

    ``old`` is the norm of the momentum, and ``deltas`` the mean norm of the round's deltas. More
    learners make a less noisy delta, which bears a longer momentum.
    """
    longest = cap * math.sqrt(learners) * deltas
    return beta * longest / old if old > longest else beta
