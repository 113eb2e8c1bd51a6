"""How close a new model gets to the loss of data parallelism."""
