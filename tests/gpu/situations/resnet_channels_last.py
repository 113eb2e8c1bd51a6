"""A residual network with batch norm, in the channels-last layout, under autocast, with SGD.

The running statistics must agree like the weights, and the weights must keep their layout.
"""

import torch
from tests.gpu import toy
from tests.gpu.device import DEVICE, IS_CUDA, IS_TINY
from tests.gpu.role import Role
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

LAYOUT = torch.channels_last
WIDTHS = (8, 16) if IS_TINY else (64, 512)
RATE = 0.01 if IS_TINY else 0.002


class Block(nn.Sequential):
    def forward(self, inputs):
        return (inputs + super().forward(inputs)).relu()


def convolution(inputs, outputs, stride=1):
    return nn.Conv2d(inputs, outputs, 3, stride, 1, bias=False), nn.BatchNorm2d(outputs)


def resnet():
    torch.manual_seed(0)
    layers = []
    channels = 3
    for width in WIDTHS:
        block = Block(*convolution(width, width), nn.ReLU(), *convolution(width, width))
        layers += [*convolution(channels, width, stride=2), nn.ReLU(), block]
        channels = width
    return nn.Sequential(*layers, nn.Flatten(), nn.Linear(4 * channels, 10))


def images(count, seed):
    """Return the examples of ``toy`` as images of 3 × 8 × 8."""
    inputs, targets = toy.examples(count, seed)
    return inputs.view(-1, 1, 4, 8).repeat(1, 3, 2, 1), targets


def train(me):
    model = resnet().to(DEVICE, memory_format=LAYOUT)
    held_out = images(2048, seed=2)
    me.first_loss = toy.held_out_loss(model, held_out)
    optimizer = torch.optim.SGD(model.parameters(), lr=RATE, momentum=0.9, weight_decay=5e-4)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, toy.STEPS)
    dataset = TensorDataset(*images(toy.STEPS * toy.BATCH, seed=1))
    loader = DataLoader(dataset, batch_size=toy.BATCH, shuffle=True)
    epochs, loader = me.epochs(1, model, loader, optimizer=optimizer, scheduler=scheduler)
    for _ in epochs:
        for inputs, targets in loader:
            with torch.autocast(DEVICE, dtype=torch.bfloat16, enabled=IS_CUDA):
                outputs = model(inputs.to(DEVICE, memory_format=LAYOUT))
                loss = cross_entropy(outputs, targets.to(DEVICE))
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            scheduler.step()
            me.pace()
    kernels = [weight for weight in model.parameters() if weight.dim() == 4]
    assert all(weight.is_contiguous(memory_format=LAYOUT) for weight in kernels), "layout lost"
    toy.finish(me, model, toy.held_out_loss(model, held_out))


if __name__ == "__main__":
    train(Role())
