"""All of a run's options: what a user passes, what a new run chooses, and how that is stored."""
