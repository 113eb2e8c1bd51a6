"""Keeps a run within a budget of requests."""
