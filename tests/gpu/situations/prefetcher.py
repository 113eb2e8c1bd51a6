"""A prefetcher copies the next batch on a side stream. The session shards that outer loader."""

import torch
from tests.gpu import toy
from tests.gpu.device import DEVICE, IS_CUDA
from tests.gpu.role import Role


class Prefetcher:
    """Yields batches on the device, one batch behind its loader, like the prefetcher of timm."""

    def __init__(self, loader):
        self.loader = loader

    def __len__(self):
        return len(self.loader)

    def __iter__(self):
        streams = torch.get_device_module(DEVICE)
        side = streams.Stream()
        ready = None
        for batch in self.loader:
            with streams.stream(side):
                coming = [part.to(DEVICE, non_blocking=True) for part in batch]
            if ready is not None:
                yield ready
            if DEVICE == "cuda":
                torch.cuda.current_stream().wait_stream(side)
                for part in coming:
                    part.record_stream(torch.cuda.current_stream())
            ready = coming
        yield ready


def train(me):
    model = toy.mlp().to(DEVICE)
    toy.fit(me, model, batches=Prefetcher(toy.loader(pin_memory=IS_CUDA)))
    toy.finish(me, model)


if __name__ == "__main__":
    train(Role())
