"""``torch.compile(mode="reduce-overhead")``, which captures CUDA graphs when it first needs them.

That is after the session has opened. Batches of eight sizes appear one after another, as with
length buckets, so graphs are also captured while rounds are in flight. No node may compile or skip
more graphs than the plain script.
"""

import torch
from tests.gpu import toy
from tests.gpu.device import DEVICE
from tests.gpu.role import Role


def train(me):
    model = toy.mlp().to(DEVICE)
    me.first_loss = toy.held_out_loss(model)
    compiled = toy.compiled(model, mode="reduce-overhead")
    optimizer, scheduler = toy.adamw(compiled)
    options = {"optimizer": optimizer, "scheduler": scheduler}
    epochs, loader = me.epochs(toy.EPOCHS, compiled, toy.loader(), **options)
    for _ in epochs:
        for batch in loader:
            size = toy.BATCH - min(me.steps // 30, 7)
            inputs, targets = (part[:size].to(DEVICE) for part in batch)
            torch._dynamo.mark_dynamic(inputs, 0)
            me.report(toy.train_step(compiled, optimizer, inputs, targets))
            scheduler.step()
            me.pace()
    skips = torch._dynamo.utils.counters["inductor"]["cudagraph_skips"]
    toy.finish(me, model, graphs=toy.compiled_graphs(), skips=skips)


if __name__ == "__main__":
    train(Role())
