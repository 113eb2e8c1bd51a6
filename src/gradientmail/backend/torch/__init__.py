"""The PyTorch backend. It reads and writes modules, and computes rounds on their device."""

from gradientmail.backend.torch.backend import TorchBackend

__all__ = ["TorchBackend"]
