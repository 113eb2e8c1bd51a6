"""Deals the data out: all nodes share one endless order, and each reads other positions of it.

A ``Feed`` describes its loader's data, and the run's catalog names the cursor of that data. The
``Dealer`` claims grants of positions from that cursor on the loop's thread, and puts them into a
``GrantQueue``. On the training thread, the feed cuts them into ``Assignments`` and loads their
batches.
"""
