"""Makes the ranks of a ``torch.distributed`` process group act as one node.

The first rank, the *leader*, runs the node as a single process would. Its parameters stand for the
whole model. Each read or write of them becomes an ``Order``, a remote method call that every rank
runs on its own part of the model. The other ranks, the *followers*, do not use the mailbox. The
node reads or writes the model only in a *collective call*, during which all ranks are inside the
same method of the session.

    process_group.py     which processes form one node
    rank.py              the base class of leader and followers, and the collective calls
    leader.py            starts collective calls, and decides at which step the next one is
    follower.py          counts steps, and runs the leader's orders
    whole_parameters.py  the leader's view of the whole model
    part.py              one rank's part of the model
    layout.py            which rank holds which piece of a tensor, and each piece's route
    link.py              orders, answers and tensors over two private gloo groups
    broadcast.py         gives all ranks the queue units and data positions that the leader claims
    rendezvous.py        how the ranks find each other

Only ``process_group.py`` can be imported without PyTorch.
"""
