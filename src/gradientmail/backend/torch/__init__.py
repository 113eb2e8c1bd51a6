"""The PyTorch backend. It reads and writes modules, and does the exchange's arithmetic."""

from gradientmail.backend.torch.backend import TorchBackend

__all__ = ["TorchBackend"]
