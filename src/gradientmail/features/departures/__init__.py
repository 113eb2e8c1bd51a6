"""The records of nodes that join and leave a run, and what became of each."""
