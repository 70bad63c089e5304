"""The number of processes that a Lightning script sees under `--ranks`."""

import inspect
import os
import sys
from dataclasses import dataclass, field
from types import FrameType, ModuleType
from typing import Any

from gradmesh_engine.interface import report_difference, requested_ranks
from gradmesh_engine.user_code import is_custom

from .._adapters.own_code import mentioned_names, own_classes
from ._checks import hook_owners

# With these names of Lightning and PyTorch, a script picks its own rank's data or talks to the other ranks.
_RANK_INTERFACE = {"global_rank", "local_rank", "node_rank", "all_gather", "distributed", "DistributedSampler"}


@dataclass
class World:
    """A trainer computes the batches of any rank, and there is no process group. A script that relies on either must see one process.

    Attributes:
        processes: The number that the script has asked Lightning for, if that is more than one.
    """

    processes: int | None = None
    nodes: int = 1
    takes_all_devices: bool = False
    # Whether the script asks for exactly one, so that each rank of `mesh run` would train alone.
    has_one_device: bool = False
    # Why the script sees one process, or an empty text. It is decided once, so that all answers fit together.
    _obstacle: str | None = None
    _warnings: set[str] = field(default_factory=set)

    @property
    def ranks(self) -> int | None:
        return requested_ranks() or self.processes

    def size(self, name: str, strategy: Any, caller: FrameType) -> int:
        """Returns `world_size`, `num_devices` or `num_nodes` for the script's code."""
        ranks = self.ranks or 1
        nodes = self.nodes if ranks % self.nodes == 0 else 1
        size = {"world_size": ranks, "num_devices": ranks // nodes, "num_nodes": nodes}[name]
        if size == 1:
            return 1
        if self._obstacle is None:
            self._obstacle = _find_obstacle(strategy, caller)
        if not self._obstacle:
            return size
        place = f"{os.path.basename(caller.f_code.co_filename)}:{caller.f_lineno}"
        self.warn(f"{place}: {name} is 1 and not {size}, because {self._obstacle}; if a batch size or a rate depends on it, use mesh run")
        return 1

    def warn(self, text: str) -> None:
        if text not in self._warnings:
            self._warnings.add(text)
            report_difference(text)


def world_of(strategy: Any) -> World:
    world: World = vars(strategy).setdefault("_gradmesh_world", World())
    return world


def _find_obstacle(strategy: Any, caller: FrameType) -> str:
    """Looks through the files of the caller, the module, the data module and the callbacks."""
    module = strategy.lightning_module
    owners = [] if module is None else hook_owners(module.trainer)
    classes = [kind for owner in owners for kind in own_classes(owner)]
    files = {kind.__module__ for kind in classes} & sys.modules.keys()
    values = [*classes, *caller.f_globals.values(), *(value for name in files for value in vars(sys.modules[name]).values())]
    names = mentioned_names(caller.f_code)
    for value in values:
        is_definition = inspect.isclass(value) or inspect.isfunction(value)
        if is_definition and is_custom(value):
            names |= mentioned_names(value)
        elif is_definition or isinstance(value, ModuleType):
            origin = value.__module__ if is_definition else value.__name__
            if origin.startswith("torch.distributed"):
                return "the script uses torch.distributed"
    used = names & _RANK_INTERFACE
    return f"the script uses {min(used)}" if used else ""
