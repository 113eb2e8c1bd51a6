"""Makes the ranks of a ``torch.distributed`` process group act as one node.

The first rank, the *leader*, runs the node as a single process would. Its parameters (``whole_parameters.py``)
stand for the whole model. Each read or write of them becomes an *order*, a method call that every
rank carries out on its own part (``part.py``). The other ranks, the *followers*, do not use the
mailbox. The node reads or writes the model only in a *meeting*: a collective operation, during
which all ranks are inside the same call of the session.

    membership.py  which processes form one node
    rank.py        meetings: the calls that all ranks make together
    leader.py      opens meetings, and decides at which step the next one is
    follower.py    counts steps, and carries out orders
    whole.py       the leader's view of the whole model
    part.py        one rank's part of the model
    layout.py      which rank holds which piece of a tensor, and each piece's route
    link.py        orders, answers and tensors over two private gloo groups
    board.py       gives all ranks the units of a shared queue
    rendezvous.py  how the ranks find each other

Only ``process_group.py`` can be imported without PyTorch.
"""
