"""Detects ranks that train one replica of a model, although each has joined as a node of its own.

That happens if a script averages its gradients itself, without a DDP wrapper, and passes no
``group``. Such ranks have the same gradients after a step or, if they shard the optimizer, the same
weights. Each rank leaves fingerprints of both in the store of the default process group. No
collective call is made, since ranks that really are separate nodes do not step together.
"""

from collections.abc import Callable, Sequence

import torch.distributed as dist
from torch import Tensor

from gradientmail.backend.torch.samples import fingerprint_of, sample_of
from gradientmail.session.ranks.rendezvous import default_store

MOST_STEPS = 32
"""If this many steps have hardly changed the weights, only the gradients are compared."""
FEW_WEIGHTS = 64
"""Separate nodes may change this many sampled weights alike, if most updates are rounded away."""


class ReplicaCheck:
    """Compares this rank's first update with those of the other ranks that train in its run."""

    def __init__(self, run_id: str, fail: Callable[[Exception], None]) -> None:
        """``fail`` gets the error if another rank trains the same replica."""
        self._store = dist.PrefixStore(f"gradientmail/replicas/{run_id}", default_store())
        self._fail = fail
        self._steps = 0
        self._first_weights: Tensor | None = None
        self._own = set[str]()

    def observe(self, parameters: Sequence[Tensor]) -> bool:
        """Call this after each optimizer step, for as long as it returns True.

        The fingerprints are compared one step after they are stored. By then, a rank that shares
        this one's steps has stored its own, so all such ranks fail in the same step.
        """
        if self._own:
            self._compare()
            return False
        self._steps += 1
        weights = sample_of(parameters)
        if self._first_weights is None:
            self._first_weights = weights
        changed = int((weights != self._first_weights).sum())
        has_moved = changed > min(FEW_WEIGHTS, len(weights) // 2)
        if has_moved or self._steps == MOST_STEPS:
            gradients = [each.grad for each in parameters if each.grad is not None]
            of_gradients = fingerprint_of(gradients)
            if gradients and not of_gradients:  # only weight decay has moved the sampled weights
                return self._steps < MOST_STEPS
            self._own = {fingerprint_of(parameters) if has_moved else "", of_gradients} - {""}
            self._store.set(str(dist.get_rank()), " ".join(self._own))
        return bool(self._own) or self._steps < MOST_STEPS

    def _compare(self) -> None:
        rank = dist.get_rank()
        for other in range(dist.get_world_size()):
            has_stored = other != rank and self._store.check([str(other)])
            if has_stored and self._own & set(self._store.get(str(other)).decode().split()):
                self._fail(
                    ValueError(
                        f"ranks {rank} and {other} make the same updates, but have joined as "
                        "separate nodes. If they train one model together, pass "
                        "group=torch.distributed.group.WORLD to the Session on every rank. If they "
                        "are separate nodes, give them different batches. To skip this check, pass "
                        "group=torch.distributed.new_subgroups(1)[0]"
                    )
                )
                return
