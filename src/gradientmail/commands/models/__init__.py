"""Reads a run's model, and exports it as safetensors files. Nothing here needs a framework."""
