"""Runs the real learner and syncer of many nodes in virtual time, for tests and benchmarks.

* ``virtual_time`` runs hours of an asyncio program in milliseconds, the same way every time.
* ``store`` connects many nodes to one store, over links that are slow, unreliable or cut.
* ``faults`` has wrappers that make any mailbox fail, hang or count its calls.
* ``world`` runs all nodes of a run in one thread. Such a simulated run is called a *world*.
* ``scenarios`` draws the nodes and faults of a simulated run from a seed.
* ``recording_mailbox`` has a store that checks the invariants at every write and delete.
* ``schedules`` runs simulations with random faults, and checks the protocol's invariants.
"""
