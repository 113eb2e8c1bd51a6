"""Whether the defaults are good for every kind of job."""
