"""Estimates a node's need for CPU memory, and offloads most of its state to a scratch folder."""
