"""Features that are built on a node from outside. Each is one folder."""
