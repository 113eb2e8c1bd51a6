"""One node of a run: the core with the features plugged in, and what needs several of them.

``JobJoiner`` plugs them in, and returns both halves of the node as a ``JobNode``. The other modules
check a node's arguments, save its checkpoints, rescue its weights, and remove a failed attempt.
"""
