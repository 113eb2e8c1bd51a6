"""Helpers that all layers share: threads, clocks, signals, buffers, and descriptions of tensors."""
