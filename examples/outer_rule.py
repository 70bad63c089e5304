"""DiLoCo as an outer update rule in Python. See docs/research/plugins.md.

mesh train train.py --strategy examples/outer_rule.py --strategy-option h=20 --strategy-option outer-lr=0.5
"""

import torch


class OuterRule:
    """Takes a step of Nesterov SGD after each round of local steps (Douillard et al. 2023, arXiv 2311.08105)."""

    # The default number of local steps in a round.
    h = 50
    # Each of these is a tensor with the parameter's shape, which starts as zeros. Checkpoints and joining trainers get them.
    buffers = ("momentum",)

    def __init__(self, outer_lr: float = 0.7, outer_momentum: float = 0.9) -> None:
        self.lr, self.beta = outer_lr, outer_momentum

    def update(self, parameter: torch.Tensor, gradient: torch.Tensor, momentum: torch.Tensor) -> None:
        """Changes a parameter in place. `gradient` is its value before the round, minus the trainers' mean after it."""
        momentum.mul_(self.beta).add_(gradient)
        parameter.sub_(gradient + self.beta * momentum, alpha=self.lr)
