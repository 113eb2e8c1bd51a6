"""Polling the mailbox: how a node learns of commits, snapshots, live nodes and the run's end."""
