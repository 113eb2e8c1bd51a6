"""The losses and evaluations that nodes report, and the run's best model."""
