"""One node of a run, with all features.

A class here extends the core's class of the same name, and plugs the features into it. ``Joiner``
creates both halves of a node, and returns them as a ``RunningNode``.
"""
