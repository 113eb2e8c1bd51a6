"""Contract suites for authors of a mailbox or a backend.

* ``mailbox_contract`` has the tests that every mailbox must pass (needs pytest and hypothesis).
* ``backend_contract`` has the tests that every backend must pass (needs pytest).
"""
