"""The errors with which a run refuses a node. Each says how to continue."""

from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import dataclass

from gradientmail.errors import RunConfigMismatch, SchemaMismatch
from gradientmail.events.advice import NEW_RUN, NUMBER, advised
from gradientmail.events.spelling import as_user_writes, changes_as_user_writes
from gradientmail.events.texts import one_line
from gradientmail.features.admission.comparison import Difference, distinct
from gradientmail.features.sharding.refusals import DATA_ADVICE

MOST_SHOWN = 8
"""An error lists at most this many differences."""


def start_over(address: str) -> str:
    """Return the advice that ends a refusal by the run at ``address``."""
    return f"To start over, use a new address, or: {advised('delete', address)}"


@contextmanager
def advising_to_start_over(address: str) -> Generator[None]:
    """Add that advice to a refusal of the block's model or options."""
    try:
        yield
    except (SchemaMismatch, RunConfigMismatch) as error:
        error.add_note(start_over(address))
        raise


@dataclass(frozen=True, slots=True)
class Refusals:
    """Words the errors for one run."""

    address: str
    total_samples: int | None
    is_finished: bool
    may_load: bool
    """Whether the node may have the model of a finished run."""

    def other_job(self, found: list[Difference], hint: str) -> RunConfigMismatch:
        """The node has these differences. ``hint`` says how a script can state its batching."""
        found = distinct(found)
        parts = {each.part for each in found}
        lines = [f"  {one_line(str(each))}" for each in found[:MOST_SHOWN]]
        if len(found) > MOST_SHOWN:
            lines.append(f"  ... and {len(found) - MOST_SHOWN} more")
        if "data" in parts:
            lines.append(as_user_writes(DATA_ADVICE))
        elif hint and any(each.may_scale or each.part == "length" for each in found):
            lines.append(hint)
        if "frozen" in parts:
            lines.append("Load the same frozen weights on all nodes, or create them with one seed.")
        if "config" in parts:
            lines.append("Keep what differs between machines out of config=.")
        names = dict.fromkeys(each.short_name for each in found)
        restart = self.is_finished and not self.may_load
        argument = changes_as_user_writes(names, self.address, restart=restart)
        if not self.is_finished and "length" in parts:
            lines.append("To continue the run, use its values: its length is fixed.")
        elif not self.is_finished:
            lines.append(f"To continue the run as this node has it, pass {argument}.")
        elif parts <= {"frozen", "code"}:
            lines.append(f"To load the finished run's model all the same, pass {argument}.")
        if "frozen" in parts:
            seed = changes_as_user_writes(["seed"], self.address, restart=restart)
            lines.append(
                f"If the script draws those weights at random, pass {seed} to load the run's."
            )
        lines.append(start_over(self.address))
        if "length" in parts or (self.is_finished and parts != {"code"}):
            lines.append(self._fork_advice())
        return self._error("belongs to another job:", *lines)

    def too_late(self) -> RunConfigMismatch:
        """The run is finished or has stopped early, and the node has not seen it unfinished."""
        state = "is finished" if self.is_finished else "has stopped early"
        go_on = as_user_writes("To train on, raise the patience, or pass resume=False.")
        restart = as_user_writes("restart=True", self.address)
        return self._error(
            f"{state}, so this script would train nothing, and get the old model.",
            f"To get the run's model: {advised('export', self.address, 'model.safetensors')}",
            self._fork_advice() if self.is_finished else go_on,
            f"If this is a late or restarted node of the same job, pass {restart}. It then loads "
            "the final model.",
            start_over(self.address),
        )

    def unread_data(self, name: str) -> RunConfigMismatch:
        """The run is finished without the node's named data."""
        return self._error(
            f"is finished, and its model was never trained on this node's data {name!r}.",
            "To train on all data together, start all nodes again with a new address.",
            self._fork_advice(),
        )

    def _error(self, headline: str, *lines: str) -> RunConfigMismatch:
        where = f"the run at {self.address or 'this address'}"
        return RunConfigMismatch("\n".join([f"{where} {headline}", *lines]))

    def _fork_advice(self) -> str:
        command = advised("fork", self.address, NEW_RUN, new_job=True)
        advice = f"To start a new job from the run's model, make a fork: {command}"
        if total := self.total_samples:
            command = advised("fork", self.address, NEW_RUN, set={"total_samples": NUMBER})
            advice += f"\nTo lengthen the run's job of {total} samples: {command}"
        return advice
