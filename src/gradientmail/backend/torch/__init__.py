"""The PyTorch backend. It reads and writes modules, and does the tensor math of a round."""

from gradientmail.backend.torch.backend import TorchBackend

__all__ = ["TorchBackend"]
