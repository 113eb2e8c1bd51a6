"""Makes a training loop follow the run: its learning rates, schedulers, epochs and step numbers.

A ``Session`` that has an optimizer uses these modules, and so do the trainers' callbacks. Some
import PyTorch, so ``Session`` imports them on demand.
"""
