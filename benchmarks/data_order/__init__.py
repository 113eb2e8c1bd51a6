"""Whether each node reads its own data, also after a failure."""
