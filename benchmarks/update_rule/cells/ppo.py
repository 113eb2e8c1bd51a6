"""PPO with a value network balances a pole on a cart, with the usual settings for that task."""

from collections.abc import Iterator

import torch
from torch import Generator, Tensor, nn

from update_rule.cells.tasks import Task

ROLLOUT = 128
"""The steps of each environment between two phases of training."""
EPOCHS = 4
MINIBATCHES = 4
LONGEST_EPISODE = 500
DISCOUNT = 0.99
SMOOTHING = 0.95
"""The λ of generalized advantage estimation."""
CLIP = 0.2


def _network(outputs: int) -> nn.Module:
    hidden = (nn.Linear(4, 64), nn.Tanh(), nn.Linear(64, 64), nn.Tanh())
    return nn.Sequential(*hidden, nn.Linear(64, outputs))


class Agent(nn.Module):
    """A policy and its value network; 9,000 parameters."""

    def __init__(self) -> None:
        super().__init__()
        self.actor = _network(2)
        self.critic = _network(1)


class Carts:
    """Episodes of the cart and pole of Barto, Sutton and Anderson (1983), one after the other."""

    def __init__(self, count: int, random: Generator) -> None:
        self._random = random
        self._ages = torch.zeros(count)
        self.states = self._starts()

    def _starts(self) -> Tensor:
        return 0.1 * torch.rand(len(self._ages), 4, generator=self._random) - 0.05

    def act(self, agent: Agent) -> tuple[Tensor, Tensor, Tensor]:
        """Make a step. Returns the actions, their log-likelihoods and which episodes have ended."""
        likelihoods = agent.actor(self.states).log_softmax(1)
        actions = likelihoods.exp().nan_to_num(1).multinomial(1, generator=self._random)
        _, speed, angle, spin = self.states.T
        push = (20.0 * actions[:, 0] - 10 + 0.05 * spin**2 * angle.sin()) / 1.1
        turn = (9.8 * angle.sin() - angle.cos() * push) / (2 / 3 - angle.cos() ** 2 / 22)
        change = torch.stack([speed, push - turn * angle.cos() / 22, spin, turn], 1)
        moved = self.states + 0.02 * change
        self._ages += 1
        has_fallen = (moved[:, 0].abs() > 2.4) | (moved[:, 2].abs() > 0.21)
        has_ended = has_fallen | (self._ages >= LONGEST_EPISODE)
        self._ages[has_ended] = 0
        self.states = torch.where(has_ended[:, None], self._starts(), moved)
        return actions, likelihoods.gather(1, actions)[:, 0], has_ended


@torch.no_grad()
def _rollout(agent: Agent, carts: Carts) -> list[Tensor]:
    """Return the states, actions, log-likelihoods, advantages and returns of a rollout."""
    steps = [(carts.states, *carts.act(agent)) for _ in range(ROLLOUT)]
    states, actions, likelihoods, have_ended = map(torch.stack, zip(*steps, strict=True))
    values = agent.critic(torch.cat([states, carts.states[None]]))[..., 0]
    advantages = torch.zeros_like(values)
    for step in reversed(range(ROLLOUT)):
        future = values[step + 1] + SMOOTHING * advantages[step + 1]
        advantages[step] = 1 + DISCOUNT * ~have_ended[step] * future - values[step]
    columns = states, actions, likelihoods, advantages[:-1], (advantages + values)[:-1]
    return [column.flatten(0, 1) for column in columns]


def _minibatches(agent: Agent, size: int, random: Generator) -> Iterator[list[Tensor]]:
    carts = Carts(size * MINIBATCHES // ROLLOUT, random)
    while True:
        columns = _rollout(agent, carts)
        for _ in range(EPOCHS):
            for rows in torch.randperm(size * MINIBATCHES, generator=random).split(size):
                yield [column[rows] for column in columns]


class Balancing(Task):
    """Each agent trains on its own rollouts, also after a commit has changed its policy."""

    def __init__(self, *, for_pretraining: bool) -> None:  # noqa: ARG002
        self._minibatches = dict[Agent, Iterator[list[Tensor]]]()

    def losses(self, model: Agent, count: int, random: Generator) -> Iterator[Tensor]:
        """Yield the sum of the clipped objective, the value loss and the entropy bonus."""
        if model not in self._minibatches:
            self._minibatches[model] = _minibatches(model, count, random)
        states, actions, before, advantages, returns = next(self._minibatches[model])
        likelihoods = model.actor(states).log_softmax(1)
        ratios = (likelihoods.gather(1, actions)[:, 0] - before).exp()
        advantages = (advantages - advantages.mean()) / (advantages.std() + 1e-8)
        gains = torch.minimum(ratios * advantages, ratios.clamp(1 - CLIP, 1 + CLIP) * advantages)
        errors = (model.critic(states)[:, 0] - returns).square() / 2
        entropies = -(likelihoods.exp() * likelihoods).sum(1)
        yield (errors / 2 - gains - 0.01 * entropies).mean()

    def validate(self, model: Agent) -> Tensor:
        """Return the longest episode's length over the mean length of 256 episodes."""
        carts = Carts(256, Generator().manual_seed(0))
        have_ended = torch.stack([carts.act(model)[2] for _ in range(LONGEST_EPISODE)])
        return LONGEST_EPISODE / (have_ended.int().argmax(0) + 1.0).mean()
