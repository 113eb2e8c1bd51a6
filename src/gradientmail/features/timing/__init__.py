"""When a round is due, how long it stays open, and how often a node polls. No module does I/O.

A run has one ``TimingPolicy``, which is ``Run.timing``. ``fixed`` counts steps by the run's
schedule. ``adaptive`` goes by the clock, with a sync interval (period) that the aggregator writes
into each record. The other modules serve both policies:

* ``due``: the step at which a node publishes its next snapshot.
* ``controller``: what the aggregator knows of the nodes, and which ones it waits for.
* ``period``: the objective that chooses those nodes and the sync interval.
* ``waits``: a round's grace period, and the timeouts for a takeover and for leaving.
* ``polls``: the pauses between requests to the mailbox.
"""
