"""The aggregator: election, collecting snapshots, merging, committing and cleanup."""
