"""Aliases that pickles of a run's options name: see ``gradientmail.upgrade``."""
