"""The objects that the parts of one node share once it has joined."""

from collections.abc import Callable
from dataclasses import dataclass, field

from gradientmail.backend.base import Backend
from gradientmail.clock import Clock, Offload
from gradientmail.events import Event
from gradientmail.exchange.exchange import Exchange
from gradientmail.exchange.sealing import Payload
from gradientmail.memory.scratch import Scratch
from gradientmail.run import Run
from gradientmail.watching.watch import Watch


@dataclass(frozen=True, slots=True, kw_only=True)
class Context:
    """A node's run, its access to the mailbox, its clock and its worker threads."""

    learner: str
    """This node's learner id."""
    run: Run
    exchange: Exchange
    watch: Watch
    backend: Backend
    """Does the arithmetic. In the courier's context, this is the model's backend. In the syncer's,
    it is the ``backend`` passed to ``Session``, which defaults to the model's."""
    clock: Clock
    offload: Offload
    """Runs work on tensors away from the event loop."""
    announce: Callable[[Event], None]
    deltas: dict[int, Payload] = field(default_factory=dict)
    """This learner's deltas by round, each kept until this node merges it or its round closes."""
    scratch: Scratch | None = None
    """None if this node keeps everything in memory."""

    def take_for_round(self, nbytes: int) -> memoryview:
        """A buffer for the closer's work on one round, in the scratch folder if there is one."""
        return (self.scratch or self.exchange).take(nbytes)
