"""The half of a node that runs on the training thread. It does no I/O and knows no event loop."""
