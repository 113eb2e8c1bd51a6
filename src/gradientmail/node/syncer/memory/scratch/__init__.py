"""Estimates a node's need for host memory, and moves most of its state into a scratch folder."""
