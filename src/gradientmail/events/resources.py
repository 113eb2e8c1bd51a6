"""Events about a node's memory, scratch folder and requests, and its transfers when it joins."""

from logging import DEBUG, INFO, WARNING

from gradientmail.events.base import Event, event_class, shown_bytes, shown_seconds
from gradientmail.events.spelling import as_user_writes


@event_class(DEBUG)
class MemoryPlanned(Event):
    """An estimate, made before joining, of the host memory this node needs on top of its model."""

    follower_bytes: int
    closer_bytes: int
    available_bytes: int | None
    scratch: str | None
    """The scratch folder; None if everything stays in memory."""
    scratch_bytes: int
    """The disk space that a scratch folder needs."""
    scratch_lacks_bytes: int = 0
    other_ranks_bytes: int = 0
    """The part of either estimate that is for the node's other ranks on this machine."""

    def __str__(self) -> str:
        text = (
            f"in addition to the model, this node needs about {shown_bytes(self.follower_bytes)} "
            f"of host memory, or {shown_bytes(self.closer_bytes)} while it is the aggregator"
        )
        if self.other_ranks_bytes:
            text += f" (its other ranks take up to {shown_bytes(self.other_ranks_bytes)} of that)"
        if self.scratch is not None:
            text += f", and up to {shown_bytes(self.scratch_bytes)} of disk in {self.scratch}"
        if self.scratch_lacks_bytes:
            text += (
                f". That disk is {shown_bytes(self.scratch_lacks_bytes)} short, so more memory is "
                "needed"
            )
        return text


@event_class(WARNING)
class MemoryShort(MemoryPlanned):
    """This node will need more host memory than is available. It joins anyway."""

    def __str__(self) -> str:
        advice = "Use a larger machine"
        if self.scratch is None or self.scratch_lacks_bytes:
            advice = f'Pass scratch="folder" on a disk with {shown_bytes(self.scratch_bytes)} free'
        if self.scratch is not None:  # without scratch, the following options save too little
            advice += ", or create the run with more fragments or in_flight=1"
        return (
            f"{MemoryPlanned.__str__(self)}. Only {shown_bytes(self.available_bytes or 0)} of "
            f"memory are available, so the system may kill the process. {as_user_writes(advice)}"
        )


@event_class(WARNING)
class ScratchFailed(Event):
    """The scratch folder is full, slow or gone. Reported at growing intervals."""

    folder: str
    error: str
    times: int = 1

    def __str__(self) -> str:
        times = f" ({self.times} failures so far)" if self.times > 1 else ""
        return (
            f"the scratch folder {self.folder} cannot be used: {self.error}{times}. Training "
            "continues, but needs more memory and downloads. Set scratch to a folder on a local "
            "disk with free space"
        )


@event_class(INFO)
class Downloading(Event):
    """A joining node is still downloading the run's parameters."""

    received_bytes: int
    total_bytes: int
    seconds: float

    def __str__(self) -> str:
        return _under_way("downloading", self.received_bytes, self.total_bytes, self.seconds)


@event_class(INFO)
class Uploading(Event):
    """The node that creates the run is still uploading its parameters."""

    sent_bytes: int
    """The bytes of the fragments whose upload has ended."""
    total_bytes: int
    seconds: float

    def __str__(self) -> str:
        return _under_way("uploading", self.sent_bytes, self.total_bytes, self.seconds)


def _under_way(doing: str, done: int, total: int, seconds: float) -> str:
    text = f"{doing} the parameters: {shown_bytes(done)} of {shown_bytes(total)}"
    if not done:
        return text
    rate = done / seconds
    return f"{text}, {shown_bytes(round(rate))}/s, about {(total - done) / rate:.0f} s left"


@event_class(INFO)
class QuotaFound(Event):
    """The store limits its requests, and the run will sync only as often as that allows."""

    requests: int
    seconds: float

    def __str__(self) -> str:
        override = as_user_writes("max_requests_per_minute=N")
        return (
            f"the store allows {self.requests:,} requests in {shown_seconds(self.seconds)}, and "
            f"the nodes will share them; {override} sets another limit"
        )


@event_class(WARNING)
class StoreThrottled(Event):
    """The store is rate-limiting requests, so the sync interval grows. Reported once."""

    error: str

    def __str__(self) -> str:
        advice = as_user_writes("If you know its limit, set max_requests_per_minute=N")
        return (
            f"the store is rate-limiting requests, so the nodes will sync less often. {advice}. "
            f"{self.error}"
        )
