"""Computes on tensors that lie in host memory, in any array library and on any device.

A formula is a pure function of float32 arrays. If it needs more than operators, it takes the array
library as ``xp``. ``chunks.py`` streams tensors through a formula, and is the file to read first.
"""
