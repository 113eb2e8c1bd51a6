"""One node of a run, with all features.

``JobJoiner`` plugs them into the core, and returns both halves of the node as a ``JobNode``.
"""
