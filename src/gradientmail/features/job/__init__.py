"""A job's length: the ledger of what the run holds, and how all nodes agree on its end."""
