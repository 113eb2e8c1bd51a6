"""Threads, signals and memory for sessions. Nothing here depends on training or mailboxes."""
