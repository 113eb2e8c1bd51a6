"""The job only just fits into the GPU's memory, as after a search for the largest batch size.

Each process measures what a few plain steps reserve, and limits itself to that plus 24 MiB. What
the session keeps on the GPU must never make a step run out of memory.
"""

import gc

import torch
from tests.gpu import toy
from tests.gpu.device import DEVICE, IS_CUDA
from tests.gpu.role import Role

MARGIN = 24 * 2**20
WIDTH = 4096


def reserved_by_plain_steps():
    """Return the bytes of the GPU that training reserves without a session."""
    model = toy.mlp(WIDTH).to(DEVICE)
    optimizer = torch.optim.AdamW(model.parameters())
    for _ in range(5):
        batch = [part.to(DEVICE) for part in toy.examples(toy.BATCH, seed=3)]
        toy.train_step(model, optimizer, *batch)
    return torch.cuda.max_memory_reserved()


def limit_memory():
    """Limit this process to what plain training needs. Return the limit in bytes."""
    limit = reserved_by_plain_steps() + MARGIN
    gc.collect()
    torch.cuda.empty_cache()
    torch.cuda.reset_peak_memory_stats()
    _, total = torch.cuda.mem_get_info()
    torch.cuda.set_per_process_memory_fraction(limit / total)
    return limit


def train(me, **options):
    model = toy.mlp(WIDTH)
    me.first_loss = toy.held_out_loss(model, toy.examples(256, seed=2))
    figures = {}
    if IS_CUDA:
        figures["limit_mib"] = limit_memory() // 2**20
    model.to(DEVICE)
    optimizer, scheduler = toy.adamw(model, lr=toy.RATE / 2)
    options |= {"optimizer": optimizer, "scheduler": scheduler}
    epochs, loader = me.epochs(toy.EPOCHS, model, toy.loader(), **options)
    for _ in epochs:
        for inputs, targets in loader:
            toy.train_step(model, optimizer, inputs.to(DEVICE), targets.to(DEVICE))
            scheduler.step()
            me.pace()
    if IS_CUDA:
        figures["training_mib"] = torch.cuda.max_memory_allocated() // 2**20
        figures["refusals"] = torch.cuda.memory_stats()["num_ooms"]
        torch.cuda.set_per_process_memory_fraction(1.0)
    toy.finish(me, model, **figures)


if __name__ == "__main__":
    train(Role())
