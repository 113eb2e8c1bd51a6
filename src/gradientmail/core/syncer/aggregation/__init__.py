"""The aggregator: its election, collecting snapshots, merging, commits and garbage collection."""
