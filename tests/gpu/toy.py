"""Made-up data, a small model, and the parts of a PyTorch script that the situations share."""

import torch
from tests.gpu.device import DEVICE, IS_CUDA, IS_TINY
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

EPOCHS = 3
BATCHES = 200
STEPS = EPOCHS * BATCHES
BATCH = 32 if IS_TINY else 128
RATE = 2e-3 if IS_TINY else 2e-4
FEATURES = 32


def examples(count, seed):
    """Return inputs, and noisy labels of ten classes. The best loss is about 0.9."""
    teacher = 0.55 * torch.randn(FEATURES, 10, generator=torch.Generator().manual_seed(0))
    random = torch.Generator().manual_seed(seed)
    inputs = torch.randn(count, FEATURES, generator=random)
    targets = torch.multinomial((inputs @ teacher).softmax(1), 1, generator=random)
    return inputs, targets[:, 0]


def dataset():
    """Return the training set."""
    return TensorDataset(*examples(BATCHES * BATCH, seed=1))


def loader(shuffle=True, **options):
    """Return a loader of the training set."""
    return DataLoader(dataset(), batch_size=BATCH, shuffle=shuffle, **options)


def mlp(width=2048):
    """Return a model on the CPU. At full size it has 8.5 M parameters by default."""
    torch.manual_seed(0)
    width = 64 if IS_TINY else width
    layers = [nn.Linear(FEATURES, width), nn.GELU()]
    for _ in range(2):
        layers += [nn.Linear(width, width), nn.GELU()]
    return nn.Sequential(*layers, nn.Linear(width, 10))


def adamw(model, lr=RATE, **options):
    """Return an optimizer, and a scheduler that lowers its learning rate linearly."""
    optimizer = torch.optim.AdamW(model.parameters(), lr=lr, **options)
    return optimizer, torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.05, total_iters=STEPS)


def compiled(function, **options):
    """Apply ``torch.compile``. At the tiny size it traces and guards, but generates no code."""
    if IS_TINY:
        return torch.compile(function, backend="aot_eager")
    return torch.compile(function, **options)


def compiled_graphs():
    """Return the number of graphs that ``torch.compile`` has compiled in this process."""
    return torch._dynamo.utils.counters["stats"]["unique_graphs"]


def train_step(model, optimizer, inputs, targets):
    """Make one optimizer step, and return the loss."""
    optimizer.zero_grad()
    loss = cross_entropy(model(inputs), targets)
    loss.backward()
    optimizer.step()
    return loss.detach()


@torch.no_grad()
def held_out_loss(model, data=None):
    """Return the loss on ``data``, or else on examples that no one trains on."""
    inputs, targets = data or examples(4096, seed=2)
    first = next(model.parameters())
    was_training = model.training
    outputs = model.eval()(inputs.to(first.device, first.dtype))
    model.train(was_training)
    return cross_entropy(outputs.float().cpu(), targets).item()


def fit(me, model, *, batches=None, device=DEVICE, wrapper=None, **options):
    """Train with the README's loop. A ``wrapper`` of the model takes its place in the loop."""
    me.first_loss = held_out_loss(model)
    dtype = next(model.parameters()).dtype
    model = model if wrapper is None else wrapper
    batches = loader() if batches is None else batches
    optimizer, scheduler = adamw(model)
    options |= {"optimizer": optimizer, "scheduler": scheduler}
    epochs, batches = me.epochs(EPOCHS, model, batches, **options)
    for _ in epochs:
        for batch in batches:
            inputs = batch[0].to(device, dtype, non_blocking=True)
            targets = batch[1].to(device, non_blocking=True)
            train_step(model, optimizer, inputs, targets)
            scheduler.step()
            me.pace()


def start_process_group():
    """Join the group that ``torchrun`` has set up: over NCCL on a GPU, else over gloo."""
    if IS_CUDA:
        torch.cuda.set_device(0)
    torch.distributed.init_process_group("nccl" if IS_CUDA else "gloo")


def fit_distributed(me, model):
    """Train a model of DDP or FSDP2 with a ``DistributedSampler``."""
    optimizer, scheduler = adamw(model)
    data = dataset()
    sampler = DistributedSampler(data)
    batches = DataLoader(data, batch_size=BATCH, sampler=sampler)
    epochs, batches = me.epochs(EPOCHS, model, batches, optimizer=optimizer, scheduler=scheduler)
    for epoch in epochs:
        sampler.set_epoch(epoch)
        for inputs, targets in batches:
            loss = train_step(model, optimizer, inputs.to(DEVICE), targets.to(DEVICE))
            scheduler.step()
            me.report(loss)
            me.pace()


def weights_of(model):
    """Return copies of the model's floating-point state, as NumPy arrays in float32."""
    arrays = {}
    for name, value in model.state_dict().items():
        if value.is_floating_point():
            whole = value.full_tensor() if hasattr(value, "full_tensor") else value
            arrays[name] = whole.detach().cpu().float().numpy().copy()
    return arrays


def finish(me, model, loss=None, **figures):
    """Record the result of a PyTorch script. The ``loss`` is by default the held-out one."""
    loss = held_out_loss(model) if loss is None else loss
    me.finish(lambda: weights_of(model), model, loss, **figures)
