"""Trains an ordinary mixed-precision script with and without sessions, and compares the results.

The runs have the default options, so their weights depend on timing, as well as on the order in
which a GPU adds numbers. Only two things are therefore checked, which depend on neither: the loss
falls about as far as in the plain script, and a node ends with exactly the run's global weights.
"""

import time
from concurrent.futures import ThreadPoolExecutor
from statistics import fmean

from gradientmail.backend.torch.framework import Tensor, torch
from gradientmail.commands.devices.base import DeviceFault, Sessions, Workload
from gradientmail.mailbox.memory import MemoryMailbox
from gradientmail.session.align import align

EPOCHS = 6
BATCHES = 50
BATCH_SIZE = 256
ROWS = 2**14
WIDTH = 256
"""A float32 embedding of ``ROWS`` by ``WIDTH`` is large enough for a new run to slice it."""
TOKENS = 64
"""The data uses only this many of the rows, so that every step trains nearly all of those."""
OUTPUTS = 16
NOISE = 0.3
LEAST_PROGRESS = 0.9
"""A node's loss must fall by this share of what the plain script's does. The plain script is that
far after a fraction of its steps, so this holds however few rounds merge the nodes' work."""


class CheckScript:
    """The device check's training script: a small model, its optimizer, scheduler and loader."""

    def __init__(
        self,
        device: torch.device,
        workload: Workload,
        sessions: Sessions,
        *,
        reads_loss: bool = False,
    ) -> None:
        self.model = _model().to(device)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=3e-3, fused=True)
        self.scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(
            self.optimizer, EPOCHS * BATCHES
        )
        examples = torch.utils.data.TensorDataset(*_examples(BATCHES * BATCH_SIZE, seed=1))
        self.loader = torch.utils.data.DataLoader(examples, BATCH_SIZE, shuffle=True)
        self._scaler = torch.amp.GradScaler(device.type)
        self._device = device
        self._workload = workload
        self._sessions = sessions
        self._reads_loss = reads_loss
        self._step_starts: list[float] = []

    @property
    def step_seconds(self) -> float:
        """The mean time of a step, without the first tenth of the steps, which warm up."""
        starts = self._step_starts[len(self._step_starts) // 10 :]
        return (starts[-1] - starts[0]) / (len(starts) - 1)

    def train_step(self, tokens: Tensor, targets: Tensor) -> None:
        """Queue one optimizer step. The device is still busy with it when this returns."""
        self._sessions.raise_if_aborted()
        tokens = tokens.to(self._device)  # this waits for the previous step
        targets = targets.to(self._device)
        self._step_starts.append(time.perf_counter())
        self._workload.enqueue()
        self.optimizer.zero_grad()
        with torch.autocast(self._device.type):
            loss = torch.nn.functional.mse_loss(self.model(tokens), targets)
        self._scaler.scale(loss).backward()
        if self._reads_loss:
            loss.item()  # the device is then idle while the session works
        self._scaler.step(self.optimizer)
        self._scaler.update()

    def validation_loss(self) -> float:
        """The loss on examples that the script does not train on."""
        tokens, targets = (tensor.to(self._device) for tensor in _examples(4096, seed=2))
        self.model.eval()
        with torch.no_grad():
            loss = torch.nn.functional.mse_loss(self.model(tokens), targets).item()
        self.model.train()
        return loss


def train_plainly(script: CheckScript) -> None:
    """Train without a session."""
    for _ in range(EPOCHS):
        for tokens, targets in script.loader:
            script.train_step(tokens, targets)
            script.scheduler.step()


def train_as_node(
    script: CheckScript, sessions: Sessions, mailbox: MemoryMailbox, name: str
) -> int:
    """Train with the loop that the README teaches. Return the last round that the model holds."""
    with sessions.open(
        script.model,
        mailbox,
        optimizer=script.optimizer,
        scheduler=script.scheduler,
        learner_id=name,
    ) as session:
        loader = session.shard(script.loader)
        for _ in session.epochs(EPOCHS):
            for tokens, targets in loader:
                script.train_step(tokens, targets)
                script.scheduler.step()
    return session.rounds_seen


def compare_with_plain_script(sessions: Sessions, device: torch.device) -> str:
    """Train two nodes, each on its own thread. Raise ``DeviceFault`` if their result is wrong."""
    workload = Workload(device)
    plain = CheckScript(device, workload, sessions)
    untrained_loss = plain.validation_loss()
    train_plainly(plain)
    plain_loss = plain.validation_loss()
    if not plain_loss < untrained_loss / 2:
        raise DeviceFault(f"even without a session, the script's loss ends at {plain_loss:.3f}")

    mailbox = MemoryMailbox()
    nodes = {name: CheckScript(device, workload, sessions) for name in "ab"}
    with ThreadPoolExecutor(len(nodes)) as threads:
        ends = {
            name: threads.submit(train_as_node, node, sessions, mailbox, name)
            for name, node in nodes.items()
        }
    rounds_seen = {name: end.result() for name, end in ends.items()}

    committed = _model()
    last_round = align(committed, mailbox)
    highest_loss = untrained_loss - LEAST_PROGRESS * (untrained_loss - plain_loss)
    losses = {name: node.validation_loss() for name, node in nodes.items()}
    for name, node in nodes.items():
        if not losses[name] <= highest_loss:
            raise DeviceFault(
                f"the loss of node {name} falls from {untrained_loss:.3f} to {losses[name]:.3f}, "
                f"and that of the plain script to {plain_loss:.3f}"
            )
        if rounds_seen[name] == last_round:  # a node that leaves first may lack later commits
            _check_equal(name, node.model, committed)
    return (
        f"two nodes reach a loss of {max(losses.values()):.3f} in {last_round + 1} rounds, and "
        f"the plain script {plain_loss:.3f}"
    )


def measure_step_time(sessions: Sessions, device: torch.device, *, reads_loss: bool = False) -> str:
    """Time one node, between two runs of the plain script. No result is a fault.

    A second node would take half of the device. The two plain runs cancel a drift of its clock.
    """
    workload = Workload(device)
    before, node, after = (
        CheckScript(device, workload, sessions, reads_loss=reads_loss) for _ in range(3)
    )
    train_plainly(before)
    rounds = train_as_node(node, sessions, MemoryMailbox(), "a") + 1
    train_plainly(after)
    plain_seconds = fmean((before.step_seconds, after.step_seconds))
    share = max(1 - plain_seconds / node.step_seconds, 0.0)
    millions = sum(parameter.numel() for parameter in node.model.parameters()) / 1e6
    return (
        f"the session costs {share:.0%}: {node.step_seconds * 1e3:.1f} ms against "
        f"{plain_seconds * 1e3:.1f}, with {millions:.0f} M parameters and {rounds} rounds"
    )


def _check_equal(name: str, model: torch.nn.Module, committed: torch.nn.Module) -> None:
    expected = committed.state_dict()
    for key, tensor in model.state_dict().items():
        if tensor.is_floating_point() and not torch.equal(tensor.cpu(), expected[key]):
            raise DeviceFault(f"{key!r} of node {name} differs from the run's global weights")


def _model() -> torch.nn.Module:
    """A model on the CPU, which always has the same initial weights."""
    model = torch.nn.Sequential(
        torch.nn.Embedding(ROWS, WIDTH),
        torch.nn.BatchNorm1d(WIDTH),
        torch.nn.Linear(WIDTH, OUTPUTS),
    )
    draw = torch.Generator().manual_seed(0)
    torch.nn.init.normal_(model.get_parameter("0.weight"), generator=draw)
    torch.nn.init.normal_(model.get_parameter("2.weight"), std=0.01, generator=draw)
    torch.nn.init.zeros_(model.get_parameter("2.bias"))
    return model


def _examples(count: int, *, seed: int) -> tuple[Tensor, Tensor]:
    """Tokens from all parts of the embedding, each with a noisy copy of its true vector."""
    vectors = torch.randn(TOKENS, OUTPUTS, generator=torch.Generator().manual_seed(3))
    draw = torch.Generator().manual_seed(seed)
    numbers = torch.randint(TOKENS, (count,), generator=draw)
    noise = NOISE * torch.randn(count, OUTPUTS, generator=draw)
    return numbers * (ROWS // TOKENS), vectors[numbers] + noise
