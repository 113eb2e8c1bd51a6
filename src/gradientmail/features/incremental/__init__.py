"""Incremental commits, which store a quantized update instead of the whole fragment."""
