"""An ordinary script with Lightning's CLI. It knows nothing of GradientMail."""

import lightning
import torch
from lightning.pytorch.cli import LightningCLI
from safetensors.torch import save_file
from torch.utils.data import DataLoader


class Parity(lightning.LightningModule):
    """Learns whether a token is even."""

    def __init__(self, examples: int) -> None:
        super().__init__()
        self.examples = examples
        self.model = torch.nn.Sequential(torch.nn.Embedding(examples, 8), torch.nn.Linear(8, 2))

    def train_dataloader(self) -> DataLoader:
        """Return a loader that yields each token once."""
        return DataLoader(range(self.examples), batch_size=2, shuffle=True)

    def training_step(self, tokens: torch.Tensor) -> torch.Tensor:
        """Return the loss of a batch."""
        return torch.nn.functional.cross_entropy(self.model(tokens), tokens % 2)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        """Return AdamW with its defaults."""
        return torch.optim.AdamW(self.parameters())


if __name__ == "__main__":
    cli = LightningCLI(Parity, seed_everything_default=0)
    if cli.trainer.is_global_zero:
        save_file(cli.model.state_dict(), f"{cli.trainer.default_root_dir}/model.safetensors")
