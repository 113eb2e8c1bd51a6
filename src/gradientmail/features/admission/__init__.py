"""The description of a run's job, and the comparison of each joining node with it."""
