"""Whether a store can hold a run, found out by sending it real requests."""
