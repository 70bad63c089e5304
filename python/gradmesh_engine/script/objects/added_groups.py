"""Lets a script call `add_param_group` during its training, as gradual unfreezing does."""

from typing import Any

from torch import nn
from torch.optim import Optimizer

from ...compat.torch import ignore_repeated_groups
from ...user_code import user_frames
from .source_calls import calls_during_epochs


def may_add_groups() -> bool:
    """The arenas cannot grow later, and places for all parameters would cost any other script much memory."""
    return any(calls_during_epochs(frame.f_code.co_filename, "add_param_group") for frame in user_frames()[:1])


def add_saved_groups(optimizer: Optimizer, saved: dict[str, Any], names: list[str], model: nn.Module) -> None:
    """Adds the groups that only a saved state has. `names` are those of the parameters in all of its groups."""
    known = len(optimizer.param_groups)
    start = sum(len(group["params"]) for group in optimizer.param_groups)
    for group in saved.get("param_groups", [])[known:]:
        end = start + len(group["params"])
        optimizer.param_groups.append({"params": [model.get_parameter(name) for name in names[start:end]]})
        start = end
    if len(optimizer.param_groups) > known:
        # A trainer that joins runs the code at the top of its epoch, although its state has the groups from there already.
        ignore_repeated_groups(optimizer, [set(group["params"]) for group in optimizer.param_groups[known:]])
