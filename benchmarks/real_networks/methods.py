"""The methods that ``link.py`` and ``race.py`` compare. The defaults are those for ``link.py``.

All nodes begin with the same parameters, so DDP and torchft are spared their first broadcast.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch import distributed, nn
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DataLoader

import gradientmail as gm
from gradientmail.algorithm.auto import THIN, for_size
from gradientmail.features.first_upload import shared_upload
from real_networks.network import address, publish, use_address_as_host_name, wait_for
from real_networks.padding import PaddedMailbox

BUCKET = "link"
TORCHFT_SECONDS = 4
"""In so long a period, the overlap hides a fragment of the default model at 20 Mbit/s."""
HIVEMIND_SECONDS = 10
"""hivemind's next step waits for the averaging, which takes about a tenth of so long a period."""


@dataclass
class Loop:
    """A node's training loop. A method may replace its model, optimizer, loader and epochs."""

    rank: int
    nodes: int
    batch: int
    step_seconds: float
    model: nn.Module
    optimizer: torch.optim.Optimizer
    scheduler: LRScheduler
    loader: DataLoader[torch.Tensor]
    epochs: Iterable[int] = range(1)
    kept: object = None
    """Servers that must live as long as the loop."""


def alone(_loop: Loop) -> None:
    """Exchange nothing. All nodes run nevertheless, so that the cores are as busy as otherwise."""


def gradientmail(
    loop: Loop, stands_for: float | None = None, copies: int = 1, **options: Any
) -> None:
    """Make the README's changes to the loop.

    If the model ``stands_for`` one of so many parameters, the choices that depend on its size are
    made for that one. Each payload travels in so many ``copies``: see ``padding.py``. The
    ``options`` are those of ``Session``.
    """
    if stands_for:
        options["algorithm"] = _options_for(stands_for)
        shared_upload.CHECKED_BYTES = 0  # the nodes of a large model share its first upload
    url = f"s3://{BUCKET}/run"
    session = gm.Session(
        loop.model,
        PaddedMailbox(gm.open_mailbox(url), copies) if copies > 1 else url,
        optimizer=loop.optimizer,
        scheduler=loop.scheduler,
        **options,
    )
    loop.loader = session.shard(loop.loader)
    loop.epochs = session.epochs(1)


def _options_for(parameters: float) -> gm.DiLoCo:
    """The default options, with the formats and fragments that so large a model gets."""
    large = for_size(gm.DiLoCo.auto(), nbytes=4 * parameters, tensors=200)
    sized = {name: getattr(large, name) for name in (*THIN, "fragments", "in_flight")}
    return gm.DiLoCo.auto(cut_tensors=True, **sized)


def plain_ddp(loop: Loop) -> None:
    """Use DistributedDataParallel over gloo, with all gradients in one bucket."""
    meeting = Path("gloo").absolute().as_uri()
    distributed.init_process_group("gloo", meeting, rank=loop.rank, world_size=loop.nodes)
    loop.model = nn.parallel.DistributedDataParallel(
        loop.model, init_sync=False, bucket_cap_mb=1024
    )


def ddp(loop: Loop, rank: int = 4, uncompressed_steps: int = 10) -> None:
    """Use DDP with PowerSGD, as in https://pytorch.org/docs/stable/ddp_comm_hooks.

    That page calls ranks of 1 to 4 typical. It would leave the first tenth of the steps
    uncompressed, but over this link they would take most of the run: here they get a tenth of the
    time. On a CPU, PowerSGD in float16 costs more time than it saves the link.
    """
    plain_ddp(loop)
    state = powerSGD_hook.PowerSGDState(
        process_group=None,
        matrix_approximation_rank=rank,
        start_powerSGD_iter=uncompressed_steps,
        orthogonalization_epsilon=1e-8,
        batch_tensors_with_same_shape=True,
    )
    loop.model.register_comm_hook(state, powerSGD_hook.powerSGD_hook)


def torchft(
    loop: Loop,
    period: int | None = None,
    fragments: int = 2,
    overlap: int | None = None,
    outer_lr: float = 0.7,
    outer_momentum: float = 0.9,
    mixing: float = 0.5,
    buckets: bool = False,
) -> None:
    """Use Streaming DiLoCo, as in https://docs.pytorch.org/torchft/local_sgd.html.

    The outer optimizer, the two fragments and the overlap of half a round are those of torchft's
    example, train_diloco.py. With --pace 0.2, so is the period of 20 steps.
    Its quantization needs a GPU, so deltas travel in float32. Local and merged parameters are mixed
    in equal parts.
    """
    from torchft import Manager, ProcessGroupGloo
    from torchft.coordination import LighthouseServer
    from torchft.local_sgd import DiLoCo

    use_address_as_host_name(loop.rank)  # its nightly build connects to the other nodes by name
    here = address(loop.rank)
    lighthouse = f"{address(0)}:29510"
    server = None if loop.rank else LighthouseServer(bind=lighthouse, min_replicas=loop.nodes)
    store = distributed.TCPStore(here, 0, is_master=True, wait_for_workers=False)
    manager = Manager(
        pg=ProcessGroupGloo(),
        load_state_dict=loop.model.load_state_dict,
        state_dict=loop.model.state_dict,
        min_replica_size=loop.nodes,
        use_async_quorum=False,
        rank=0,
        world_size=1,
        store_addr=here,
        store_port=store.port,
        lighthouse_addr=f"http://{lighthouse}",
        replica_id=f"n{loop.rank}",
        hostname=here,
        init_sync=False,
    )
    parts = _equal_parts(loop.model, fragments)
    outer = [torch.optim.SGD(part, outer_lr, outer_momentum, nesterov=True) for part in parts]
    period = period or fragments * max(round(TORCHFT_SECONDS / loop.step_seconds / fragments), 1)
    diloco = DiLoCo(
        manager,
        parts,
        loop.optimizer,
        outer,
        period,
        pin_memory=False,
        use_bucketization=buckets,
        fragment_sync_delay=period // fragments // 2 if overlap is None else overlap,
        fragment_update_alpha=mixing,  # the default, 0, discards the steps of the overlap
    )
    loop.kept = server, store, diloco.__enter__()


def _equal_parts(model: nn.Module, count: int) -> list[nn.ParameterList]:
    """Deal the parameters into fragments of about equal size."""
    parts = [nn.ParameterList() for _ in range(count)]
    for parameter in sorted(model.parameters(), key=torch.numel, reverse=True):
        min(parts, key=lambda part: sum(map(torch.numel, part))).append(parameter)
    return parts


def hivemind(loop: Loop) -> None:
    """Use local updates, and average the parameters. The only peers are the nodes.

    The configuration guide in the docstring of ``hivemind.Optimizer`` advises float16, and 3 to 5 s
    of matchmaking for a small run. Without local updates, each step would wait for matchmaking.
    """
    from hivemind import DHT, Optimizer
    from hivemind.compression import Float16Compression

    dht = DHT(
        initial_peers=[wait_for("peer")] if loop.rank else [],
        host_maddrs=[f"/ip4/{address(loop.rank)}/tcp/0"],
        use_ipfs=False,
        use_relay=False,
        auto_nat=False,
        nat_port_map=False,
        start=True,
    )
    if not loop.rank:
        publish("peer", str(dht.get_visible_maddrs()[0]))
    loop.optimizer = Optimizer(
        dht=dht,
        run_id="link",
        optimizer=loop.optimizer,
        batch_size_per_step=loop.batch,
        target_batch_size=round(HIVEMIND_SECONDS / loop.step_seconds) * loop.batch * loop.nodes,
        use_local_updates=True,
        delay_state_averaging=True,
        state_averaging_compression=Float16Compression(),
        matchmaking_time=5.0,
        averaging_timeout=10.0,
        averager_opts={"target_group_size": loop.nodes},  # a full group need not wait for more
        verbose=True,
    )


METHODS: dict[str, Callable[..., None]] = {
    "alone": alone,
    "gradientmail": gradientmail,
    "torchft": torchft,
    "hivemind": hivemind,
    "ddp": ddp,
    "plain-ddp": plain_ddp,
}
SHARDING = ("gradientmail",)
"""The methods that split one loader between the nodes. Otherwise each node has its own."""
RIVALS = ("torchft", "hivemind")
"""The methods that need an environment with the package of their name."""
