"""Notices outages of the mailbox."""
