"""The learner: the half of a node that runs on the training thread, inside ``Session.step``.

It counts steps, copies fragments for snapshots, and loads commits into the model. It does no I/O,
and uses no event loop.
"""
