"""The tests that every mailbox must pass, in ``mailbox_contract``. Needs pytest and hypothesis."""
