"""Reads what earlier releases have stored about a job, in place of its description."""
