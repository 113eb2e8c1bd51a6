"""A node's view of its run: commits, snapshots, live learners, and when to poll next."""
