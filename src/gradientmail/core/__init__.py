"""The published design: Decoupled DiLoCo through a mailbox. It runs without any feature.

A node has two halves. The *learner* runs on the training thread, and the *syncer* on a background
event loop. They share only a ``SharedState``.

* ``algorithm/`` has the mathematics, and ``exchange/`` the wire format.
* ``run.py`` is what all nodes derive from a run's manifest.
* ``learner/`` counts steps, copies fragments, and loads commits.
* ``syncer/`` polls, uploads, downloads, and closes rounds. Start reading at ``syncer/round.py``.
* ``joiner.py`` starts both halves, and ``running_node.py`` ends them.

The core imports no feature. Features plug in mainly through ``learner/hooks.py`` and
``syncer/plugins.py``. Every default there is the published behavior.
"""
