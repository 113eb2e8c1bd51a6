"""Lets nodes coordinate work other than training, over the same mailbox.

* ``barrier``: wait until a given number of nodes have arrived.
* ``shared_queue``: units of work that each go to one node.

Both are blocking calls that also work inside a running event loop. They need no session. If the
node has a session, that session keeps renewing its lease while these calls wait, and the queue
gives the units of dead nodes out again.
"""
