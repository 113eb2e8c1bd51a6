"""Deals the data out: all nodes share one endless order, and read other positions of it.

A ``Feed`` turns positions into batches, on the training thread. It takes them from a ``Hand``,
which the ``Dealer`` fills on the loop's thread, by grants from a cursor in the mailbox.
"""
