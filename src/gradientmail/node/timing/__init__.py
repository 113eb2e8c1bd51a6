"""When a round is due, how long it stays open, and how often a node polls. No module does I/O.

A run has one ``TimingPolicy``, which is ``Run.timing``. ``fixed`` counts steps by the run's
schedule. ``adaptive`` goes by the clock, with a period that the aggregator writes into each record.
The other modules serve both policies:

* ``due``: the step at which a learner publishes its next snapshot.
* ``controller``: what the aggregator knows of the learners, and whom it waits for.
* ``period``: the objective that chooses those learners and the period.
* ``waits``: a round's grace, and the timeouts for a takeover and for leaving.
* ``polls``: the pauses between requests to the mailbox.
"""
