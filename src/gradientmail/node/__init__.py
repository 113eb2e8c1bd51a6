"""One node of a run: how it joins, trains, synchronizes and leaves.

A node has two halves. The *learner* runs on the training thread, and the *syncer* runs on a
background thread. ``Joiner`` creates both, and returns them as a ``RunningNode``.
"""
