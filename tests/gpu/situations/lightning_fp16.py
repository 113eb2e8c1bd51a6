"""Lightning with the callback and ``precision="16-mixed"``.

Lightning moves the module to the GPU when ``fit`` begins, and back to the CPU when it ends.
"""

import lightning
from lightning.pytorch.plugins.environments import LightningEnvironment
from tests.gpu import toy
from tests.gpu.device import DEVICE
from tests.gpu.role import Role
from torch.nn.functional import cross_entropy

from gradientmail.integrations.lightning import GradientMailCallback


class Module(lightning.LightningModule):
    def __init__(self, pace):
        super().__init__()
        self.model = toy.mlp()
        self.pace = pace

    def forward(self, inputs):
        return self.model(inputs)

    def training_step(self, batch, index):
        inputs, targets = batch
        loss = cross_entropy(self(inputs), targets)
        self.log("loss", loss)
        return loss

    def on_train_batch_end(self, *_):
        self.pace()

    def configure_optimizers(self):
        optimizer, scheduler = toy.adamw(self)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


def train(me):
    module = Module(me.pace)
    me.first_loss = toy.held_out_loss(module)
    callbacks = [GradientMailCallback(me.mailbox, total_samples="trainer")] if me.is_node else []
    trainer = lightning.Trainer(
        max_epochs=toy.EPOCHS,
        accelerator=DEVICE,
        devices=1,
        precision="16-mixed",
        callbacks=callbacks,
        plugins=[LightningEnvironment()],  # or it looks for a cluster, and starts MPI to do so
        logger=False,
        enable_progress_bar=False,
    )
    me.meet("start")
    trainer.fit(module, toy.loader())
    toy.finish(me, module)


if __name__ == "__main__":
    train(Role())
