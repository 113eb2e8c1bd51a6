"""What the models learn: each task has its data, its training losses and its measure of quality."""

import functools
import math
import re
import sysconfig
from collections.abc import Iterator
from pathlib import Path
from pydoc_data.topics import topics

import torch
from torch import Generator, Tensor, nn
from torch.nn import functional

from update_rule.cells.models import CLASSES, CONTEXT, ITEMS, NOISE_LEVELS, USERS, Gan


class Task:
    """A classification. Subclasses have the data, and may have other losses."""

    held_out: tuple[Tensor, Tensor]
    examples = math.inf
    """The size of the training set."""

    def __init__(self, *, for_pretraining: bool) -> None:
        """Build the data, or a variant of it for pretraining."""

    def draw(self, count: int, random: Generator) -> tuple[Tensor, Tensor]:
        """Return inputs and targets for training."""
        raise NotImplementedError

    def losses(self, model: nn.Module, count: int, random: Generator) -> Iterator[Tensor]:
        """Yield the losses of one step. The optimizers step after each of them."""
        inputs, targets = self.draw(count, random)
        yield functional.cross_entropy(model(inputs), targets)

    def validate(self, model: nn.Module) -> Tensor:
        """Return the validation loss."""
        inputs, targets = self.held_out
        return functional.cross_entropy(model(inputs), targets)


class Text(Task):
    """Windows of characters from Python's standard library, or else from its manual."""

    def __init__(self, *, for_pretraining: bool) -> None:
        if for_pretraining:
            text = re.sub(r"[\s*=+|-]+", " ", " ".join(topics.values()))
        else:
            files = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
            text = re.sub(" +", " ", "".join(file.read_text("utf-8") for file in files))
        raw = torch.frombuffer(bytearray(text.encode("ascii", "ignore")), dtype=torch.uint8).long()
        tokens = torch.where((raw >= 32) & (raw < 127), raw - 31, 0)
        pages = tokens[: len(tokens) // 5120 * 5120].view(-1, 10, 512)
        self._training = pages[:, 1:].flatten().unfold(0, CONTEXT + 1, 1)
        held_out = pages[:, 0].flatten().unfold(0, CONTEXT + 1, CONTEXT + 1)
        rows = held_out[:: max(len(held_out) // 1500, 1)]
        self.held_out = rows[:, :-1], rows[:, 1:].flatten()

    def draw(self, count: int, random: Generator) -> tuple[Tensor, Tensor]:
        """Return inputs and targets for training."""
        rows = self._training[torch.randint(len(self._training), (count,), generator=random)]
        return rows[:, :-1], rows[:, 1:].flatten()


class Glyphs(Task):
    """Noisy pictures of 12 × 12 pixels, each with one of 32 smooth shapes at any position."""

    def __init__(self, *, for_pretraining: bool) -> None:
        random = Generator().manual_seed(int(for_pretraining))
        shapes = functional.avg_pool2d(torch.randn(CLASSES, 1, 9, 9, generator=random), 2, 1)
        margins = [(left, 4 - left, top, 4 - top) for left in range(5) for top in range(5)]
        self._clean = torch.stack([functional.pad(shapes / shapes.std(), one) for one in margins])
        self.held_out = self.draw(6000, random)

    def draw(self, count: int, random: Generator) -> tuple[Tensor, Tensor]:
        """Return inputs and targets for training."""
        labels = torch.randint(CLASSES, (count,), generator=random)
        positions = torch.randint(len(self._clean), (count,), generator=random)
        noise = torch.randn(count, 1, 12, 12, generator=random)
        return 0.75 * (self._clean[positions, labels] + 1.1 * noise), labels


class FewExamples(Task):
    """1,024 examples of ten classes, of which 15 % have a random label. Models overfit them."""

    examples = 1024

    def __init__(self, *, for_pretraining: bool) -> None:
        random = Generator().manual_seed(int(for_pretraining))
        first = torch.randn(16, 48, generator=random) / 3
        second = torch.randn(48, 10, generator=random)
        inputs = torch.randn(5024, 16, generator=random)
        labels = ((inputs @ first).tanh() @ second).argmax(1)
        labels[:154] = torch.randint(10, (154,), generator=random)
        self._training = inputs[:1024], labels[:1024]
        self.held_out = inputs[1024:], labels[1024:]

    def draw(self, count: int, random: Generator) -> tuple[Tensor, Tensor]:
        """Return inputs and targets for training."""
        inputs, labels = self._training
        rows = torch.randint(len(inputs), (count,), generator=random)
        return inputs[rows], labels[rows]


class Denoising(Glyphs):
    """Restores a picture, given the level of its noise, as a diffusion model does."""

    def draw(self, count: int, random: Generator) -> tuple[Tensor, Tensor]:
        """Return noisy pictures with their levels, and the pictures without the noise."""
        pictures = self._clean.flatten(0, 1).flatten(1)
        clean = pictures[torch.randint(len(pictures), (count,), generator=random)]
        levels = torch.randint(NOISE_LEVELS, (count,), generator=random)
        angles = (levels[:, None] + 1) / (NOISE_LEVELS + 1) * torch.pi / 2
        noisy = angles.cos() * clean + angles.sin() * torch.randn(clean.shape, generator=random)
        return torch.cat([noisy, functional.one_hot(levels, NOISE_LEVELS)], 1), clean

    def losses(self, model: nn.Module, count: int, random: Generator) -> Iterator[Tensor]:
        """Yield the mean squared error."""
        noisy, clean = self.draw(count, random)
        yield functional.mse_loss(model(noisy), clean)

    def validate(self, model: nn.Module) -> Tensor:
        """Return the mean squared error."""
        noisy, clean = self.held_out
        return functional.mse_loss(model(noisy), clean)


class Guessing(Glyphs):
    """A policy guesses a picture's class eight times, and hears only which guesses were right."""

    def losses(self, model: nn.Module, count: int, random: Generator) -> Iterator[Tensor]:
        """Yield the loss of the policy gradient, with advantages as in GRPO."""
        pictures, labels = self.draw(count, random)
        likelihoods = model(pictures).log_softmax(1)
        guesses = likelihoods.exp().nan_to_num(1).multinomial(8, True, generator=random)
        rewards = (guesses == labels[:, None]).float()
        advantages = (rewards - rewards.mean(1, True)) / (rewards.std(1, keepdim=True) + 1e-4)
        yield -(advantages * likelihoods.gather(1, guesses)).mean()

    def validate(self, model: nn.Module) -> Tensor:
        """Return the probability of a wrong guess."""
        pictures, labels = self.held_out
        return 1 - model(pictures).softmax(1).gather(1, labels[:, None]).mean()


class Ratings(Task):
    """Noisy ratings of items of very unequal popularity. Only the rarer half is validated."""

    def __init__(self, *, for_pretraining: bool) -> None:
        random = Generator().manual_seed(int(for_pretraining))
        self._tastes = torch.randn(USERS, 4, generator=random)
        self._traits = torch.randn(ITEMS, 4, generator=random)
        self._popularity = 1 / torch.arange(10.0, ITEMS + 10)
        pairs, ratings = self.draw(40_000, random)
        is_rare = pairs[:, 1] >= ITEMS // 2
        self.held_out = pairs[is_rare], ratings[is_rare]

    def draw(self, count: int, random: Generator) -> tuple[Tensor, Tensor]:
        """Return pairs of a user and an item, and their ratings."""
        users = torch.randint(USERS, (count,), generator=random)
        items = self._popularity.multinomial(count, replacement=True, generator=random)
        ratings = (self._tastes[users] * self._traits[items]).sum(1) / 2
        noise = 0.1 * torch.randn(count, generator=random)
        return torch.stack([users, items], 1), ratings + noise

    def losses(self, model: nn.Module, count: int, random: Generator) -> Iterator[Tensor]:
        """Yield the mean squared error."""
        pairs, ratings = self.draw(count, random)
        yield functional.mse_loss(model(pairs), ratings)

    def validate(self, model: nn.Module) -> Tensor:
        """Return the mean squared error."""
        pairs, ratings = self.held_out
        return functional.mse_loss(model(pairs), ratings)


class Imitation(Task):
    """A GAN learns ten clusters in 32 dimensions."""

    examples = 5120

    def __init__(self, *, for_pretraining: bool) -> None:
        random = Generator().manual_seed(int(for_pretraining))
        centers = torch.randn(10, 32, generator=random)
        spread = torch.randn(5120, 4, generator=random) @ torch.randn(4, 32, generator=random) / 4
        real = (centers[torch.randint(10, (5120,), generator=random)] + spread).tanh()
        self.held_out = torch.randn(4000, 16, generator=random), real

    def losses(self, model: Gan, count: int, random: Generator) -> Iterator[Tensor]:
        """Yield the critic's loss, and then the generator's."""
        _, examples = self.held_out
        real = examples[torch.randint(len(examples), (count,), generator=random)]
        fake = model.generator(torch.randn(count, 16, generator=random))
        softplus = functional.softplus
        yield (softplus(-model.critic(real)) + softplus(model.critic(fake.detach()))).mean()
        yield softplus(-model.critic(fake)).mean()

    def validate(self, model: Gan) -> Tensor:
        """Return the Fréchet distance between generated and real examples."""
        codes, real = self.held_out
        fake = model.generator(codes).nan_to_num()
        ours, theirs = fake.double().T.cov(), real.double().T.cov()
        shared = torch.linalg.eigvals(ours @ theirs).real.clamp_min(0).sqrt().sum()
        means = (fake.mean(0) - real.mean(0)).square().sum()
        return means + ours.trace() + theirs.trace() - 2 * shared


@functools.cache
def task_of(kind: type[Task], *, for_pretraining: bool) -> Task:
    """Return the task of this kind, which is built once."""
    return kind(for_pretraining=for_pretraining)
