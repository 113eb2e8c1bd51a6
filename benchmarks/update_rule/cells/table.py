"""The cells of the benchmark."""

from dataclasses import dataclass

from update_rule.cells.scripts import SETUPS, Script

STEPS = {"short": 800, "long": 3200}
USUAL = 1 / 8
"""A usual learning rate is this fraction of one machine's best."""


@dataclass(frozen=True)
class Cell:
    """A script, and the fleet that shares its steps."""

    setup: str
    start: str
    rate: str
    length: str
    nodes: int
    link: str

    def __str__(self) -> str:
        return f"{self.setup} {self.start} {self.rate} {self.length} {self.nodes} {self.link}"

    def script(self, seed: int = 0) -> Script:
        """The script that the nodes share."""
        is_pretrained = self.start == "pretrained"
        best = SETUPS[self.setup].best_rates[is_pretrained]
        rate = best if self.rate == "tuned" else USUAL * best
        return Script(self.setup, is_pretrained, rate, STEPS[self.length], seed)


GRID = (
    Cell("adamw", "new", "tuned", "short", 8, "fast"),
    Cell("adamw", "new", "tuned", "long", 8, "fast"),
    Cell("adamw", "new", "tuned", "long", 4, "slow"),
    Cell("adamw", "new", "usual", "short", 4, "fast"),
    Cell("adamw", "new", "usual", "long", 16, "slow"),
    Cell("muon", "new", "tuned", "short", 8, "fast"),
    Cell("muon", "new", "tuned", "short", 2, "slow"),
    Cell("muon", "new", "usual", "short", 16, "fast"),
    Cell("muon", "new", "usual", "long", 4, "slow"),
    Cell("mlp", "new", "tuned", "long", 8, "fast"),
    Cell("mlp", "new", "tuned", "short", 2, "fast"),
    Cell("mlp", "new", "tuned", "long", 16, "slow"),
    Cell("mlp", "new", "usual", "short", 8, "fast"),
    Cell("mlp", "new", "usual", "long", 4, "slow"),
    Cell("conv", "new", "tuned", "short", 8, "fast"),
    Cell("conv", "new", "tuned", "short", 2, "slow"),
    Cell("conv", "new", "usual", "short", 4, "fast"),
    Cell("conv", "new", "usual", "long", 8, "slow"),
    Cell("adamw", "pretrained", "usual", "short", 8, "fast"),
    Cell("adamw", "pretrained", "usual", "long", 2, "slow"),
    Cell("adamw", "pretrained", "tuned", "short", 16, "fast"),
    Cell("adamw", "pretrained", "tuned", "long", 8, "slow"),
    Cell("muon", "pretrained", "usual", "short", 8, "slow"),
    Cell("muon", "pretrained", "tuned", "short", 4, "fast"),
    Cell("sgd", "pretrained", "usual", "short", 8, "fast"),
    Cell("sgd", "pretrained", "tuned", "short", 16, "fast"),
    Cell("sgd", "pretrained", "tuned", "long", 8, "slow"),
    Cell("mlp", "pretrained", "usual", "short", 4, "slow"),
    Cell("mlp", "pretrained", "usual", "long", 16, "fast"),
    Cell("mlp", "pretrained", "tuned", "long", 4, "slow"),
    Cell("conv", "pretrained", "usual", "short", 2, "fast"),
    Cell("conv", "pretrained", "tuned", "short", 16, "fast"),
)
"""Together these cover each pair of values of any two columns."""

OTHER_JOBS = (
    Cell("muon", "pretrained", "usual", "short", 4, "fast"),
    Cell("lion", "pretrained", "usual", "short", 4, "fast"),
    Cell("lion", "pretrained", "tuned", "short", 8, "slow"),
    Cell("unscaled", "pretrained", "usual", "short", 6, "fast"),
    Cell("recommender", "new", "usual", "long", 3, "fast"),
    Cell("denoiser", "new", "usual", "short", 2, "fast"),
    Cell("denoiser", "new", "tuned", "long", 8, "slow"),
    Cell("policy", "new", "usual", "long", 2, "slow"),
    Cell("policy", "new", "tuned", "short", 4, "fast"),
    Cell("policy", "pretrained", "usual", "short", 4, "fast"),
    Cell("ppo", "new", "usual", "long", 2, "fast"),
    Cell("ppo", "new", "usual", "long", 4, "slow"),
    Cell("few", "new", "tuned", "short", 4, "fast"),
    Cell("gan", "new", "tuned", "short", 2, "fast"),
    Cell("gan", "new", "tuned", "short", 4, "fast"),
)
"""Other kinds of job that users bring."""

CELLS = GRID + OTHER_JOBS
