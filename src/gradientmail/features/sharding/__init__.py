"""Dynamic data sharding: all nodes share one endless order, and each reads different parts of it.

A *position* is an index into that order, which continues across epochs. Each data set has a
*cursor* in the mailbox that records which positions have been handed out. A *grant* is the set of
positions that one node has claimed. Identifiers call this sharding ``deal``.

A ``LoaderShard`` wraps a loader and fingerprints its data, and the run's catalog maps that
fingerprint to a cursor. On the background thread, the ``ShardCoordinator`` claims grants from the
cursor and puts them into a ``GrantQueue``. On the training thread, the loader shard splits them
into batches (``Assignments``) and loads those.
"""
