"""Tools for GradientMail's own tests, and for authors of a mailbox or a backend.

* ``mailbox_contract`` has the tests that every mailbox must pass (needs pytest and hypothesis).
* ``backend_contract`` has the tests that every backend must pass (needs pytest and numpy).
* ``faults`` has wrappers that make any mailbox fail, hang or count its calls.
* ``schedules`` runs simulations with random faults, and checks the protocol's invariants.

The simulator is in ``simulation``:

* ``virtual_time`` runs hours of an asyncio program in milliseconds, the same way every time.
* ``store`` connects many nodes to one store, over links that are slow, unreliable or cut.
* ``world`` runs all nodes of a run in one thread. Such a simulated run is called a *world*.
* ``scenarios`` draws the nodes and faults of a simulated run from a seed.
* ``recording_mailbox`` has a store that checks the invariants at every write and delete.
"""
