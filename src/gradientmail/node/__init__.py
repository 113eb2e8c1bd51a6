"""One node of a run, with all features.

A class here extends one of the core's, and plugs the features into it. ``Joiner``
creates both halves of a node, and returns them as a ``RunningNode``.
"""
