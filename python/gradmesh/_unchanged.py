"""Gives the Trainers of a script that does not import gradmesh their adapters. gradmesh_engine/script/process/unchanged.py calls this."""

import copy
import functools
import sys
from typing import Any

from gradmesh_engine.compat.surface import OWN_DISTRIBUTION
from gradmesh_engine.compat.versions import LIGHTNING, TRANSFORMERS
from gradmesh_engine.interface import Job, UsageError, implied_ranks, ranks_flag, requested_ranks

from ._adapters.common import Unchanged, check_version, or_mesh_run


class _PickledAsStock(Unchanged):
    """A pickle of the adapter loads as an object of the framework's class, also without gradmesh. A copy stays adapted."""

    _gradmesh_stock: type

    def _gradmesh_state(self) -> dict[str, Any]:
        state = self.__getstate__() if hasattr(self, "__getstate__") else vars(self)
        assert isinstance(state, dict)
        return {name: value for name, value in state.items() if not (isinstance(value, Job) or name.startswith("_TrainerMixin__"))}

    def __reduce_ex__(self, _protocol: Any) -> Any:
        state = {name: value for name, value in self._gradmesh_state().items() if not name.startswith("_gradmesh")}
        return object.__new__, (self._gradmesh_stock,), state

    def __copy__(self) -> Any:
        copied = object.__new__(type(self))
        vars(copied).update(vars(self))
        return copied

    def __deepcopy__(self, copies: dict[int, Any]) -> Any:
        copied = copies[id(self)] = object.__new__(type(self))
        set_state = getattr(copied, "__setstate__", vars(copied).update)
        set_state(copy.deepcopy(self._gradmesh_state(), copies))
        return copied


@functools.cache
def adapted_trainer_class(kind: type) -> type:
    """Returns a subclass of one of Hugging Face's Trainers with the same name, which libraries write into model cards."""
    check_version(TRANSFORMERS, sys.modules["transformers"].__version__)
    from .hf import TrainerMixin

    if issubclass(kind, TrainerMixin):
        return kind
    return type(kind.__name__, (TrainerMixin, kind, _PickledAsStock), {"__module__": kind.__module__, "_gradmesh_stock": kind})


def with_strategy(given: dict[str, Any]) -> dict[str, Any]:
    """Returns the arguments for Lightning's Trainer on one of the job's trainers."""
    from gradmesh_engine.compat.lightning import lightning

    check_version(LIGHTNING, lightning.__version__)
    from .lightning import Strategy
    from .lightning._world import world_of

    class UnchangedStrategy(Strategy, _PickledAsStock):
        _gradmesh_stock = Strategy.__mro__[1]

    strategy = given.get("strategy", "auto")
    if isinstance(strategy, Strategy):
        return given
    name = strategy.lower() if isinstance(strategy, str) else type(strategy).__name__
    is_data_parallel = name.startswith("ddp") or name == "DDPStrategy"
    if not is_data_parallel and name not in ("auto", "single_device", "SingleDeviceStrategy"):
        raise UsageError(f"the strategy {name} {OWN_DISTRIBUTION}")
    accelerator = given.get("accelerator")
    is_on_cpu = accelerator == "cpu" or type(accelerator).__name__ == "CPUAccelerator"
    devices = _number_of(given.get("devices", "auto"))
    if devices is None and not is_on_cpu and (is_data_parallel or name == "auto"):
        devices = implied_ranks()
    if requested_ranks() is None and devices is None and (is_data_parallel or given.get("num_nodes", 1) > 1):
        raise UsageError(f"the script asks Lightning for a process with a batch on each device; pass {ranks_flag()}, {or_mesh_run()}")
    adapter = UnchangedStrategy("cpu" if is_on_cpu else None)
    world = world_of(adapter)
    world.nodes = given.get("num_nodes", 1)
    world.takes_all_devices = devices is None and name == "auto"
    world.has_one_device = devices == world.nodes == 1 and not is_data_parallel
    if devices is not None and devices * world.nodes > 1:
        world.processes = devices * world.nodes
    return given | {"strategy": adapter, "devices": 1, "num_nodes": 1}


def _number_of(devices: Any) -> int | None:
    """Returns None if the script takes all devices that it finds."""
    if str(devices) in ("auto", "-1"):
        return None
    if isinstance(devices, str) and "," in devices:
        return len(devices.replace(",", " ").split())
    return int(devices) if isinstance(devices, int | str) else len(devices)
