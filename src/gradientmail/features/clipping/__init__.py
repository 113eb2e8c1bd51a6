"""Outlier clipping, which keeps one node from corrupting the model."""
