"""Lets a node step out of its run while its script is interrupted, and return."""
