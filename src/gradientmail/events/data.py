"""The warning for data that differs between nodes."""

from logging import WARNING

from gradientmail.events.base import Event, event_class, shown_names
from gradientmail.events.spelling import as_user_writes

_OWN_SHARD = 'If each node has data of its own, say so by another deal="name" on each'
_LEAK = (
    "If the script splits off a validation set, nodes may train on each other's, and its metrics "
    "are too good: sort the files, give the split one seed, and begin a new run"
)
_EXPLANATIONS = {
    "fields": "has the same examples, but other values in the field {fields}. If that holds labels "
    "or tokens, the nodes teach the model different things: number them alike, as by "
    "sorted(names), and begin a new run. A field that the model does not see is harmless",
    "floats": "is a stream with other floats in the field {fields}. The nodes take that for "
    f'augmentation, and share it. The same deal="name" everywhere confirms that. {_OWN_SHARD}',
    "examples": f"has as many examples, but others or in another order. {_LEAK}. {_OWN_SHARD}",
    "length": f"has another number of examples, so it is not shared. {_LEAK}. {_OWN_SHARD}",
    "order": "has the same examples, but its sampler draws other batches, so some come twice. Give "
    f"all nodes the same sampler and seed. {_LEAK}. {_OWN_SHARD}",
    "stream": "is a stream that begins otherwise, so examples may come twice. If it shuffles or "
    'augments by the global generators, pass the same deal="name" everywhere. If it draws at '
    "random or from the model, pass deal=False. Otherwise give it one seed and no restored "
    "position, and its loader the same workers, ranks and batch size. In place of a generator "
    f"around a DataLoader, pass the DataLoader itself. {_OWN_SHARD}",
    "later": "is a stream that begins alike but goes on otherwise, so this node now reads all of "
    "its own. If it draws at random or from the model, pass deal=False. To share it all the same, "
    'pass the same deal="name" everywhere',
}


@event_class(WARNING)
class DataDiffers(Event):
    """This node's data differs from what the run has read: in its labels, examples or order."""

    learner: str
    other: str
    """The node that has read the other data. It may be an earlier process of ``learner``."""
    kind: str
    """``fields``, ``floats``, ``examples``, ``length``, ``order``, ``stream`` or ``later``."""
    fields: tuple[str, ...] = ()
    """The keys of the fields that differ, or their indices in an example that is a tuple."""

    def __str__(self) -> str:
        explanation = _EXPLANATIONS.get(self.kind, "differs")
        fields = shown_names([ascii(name) for name in self.fields]) if self.fields else ""
        subject = f"compared with what {self.other} has read before, the data of {self.learner}"
        return f"{subject} {as_user_writes(explanation).format(fields=fields)}"
