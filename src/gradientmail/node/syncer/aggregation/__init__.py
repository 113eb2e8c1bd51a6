"""The aggregator (*closer*): election, collecting snapshots, merging, committing and cleanup."""
