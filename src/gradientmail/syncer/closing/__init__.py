"""Closing a round: whose turn it is, which snapshots count, the merge, the commit, the sweep."""
