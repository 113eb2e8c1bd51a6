"""The syncer: a node's background half, which runs on an asyncio event loop in its own thread.

It polls the mailbox, uploads snapshots, downloads commits, and merges while the node is the
aggregator. ``round.py`` outlines the protocol, and ``syncer.py`` starts the tasks.
"""
