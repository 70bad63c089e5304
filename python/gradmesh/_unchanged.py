"""Gives the Trainers of a script that does not import gradmesh their adapters. gradmesh_engine/script/unchanged.py calls this."""

import functools
from typing import Any

from gradmesh_engine.compat.surface import OWN_DISTRIBUTION
from gradmesh_engine.errors import UsageError
from gradmesh_engine.script.main import requested_ranks

from ._adapter import Unchanged


@functools.cache
def adapted_trainer_class(kind: type) -> type:
    """Returns a subclass of one of Hugging Face's Trainers with the same name, which libraries write into model cards."""
    from .hf import TrainerMixin

    if issubclass(kind, TrainerMixin):
        return kind
    return type(kind.__name__, (TrainerMixin, kind, Unchanged), {"__module__": kind.__module__})


def with_strategy(given: dict[str, Any]) -> dict[str, Any]:
    """Returns the arguments for Lightning's Trainer on one of the job's trainers."""
    from .lightning import Strategy

    class UnchangedStrategy(Strategy, Unchanged):
        pass

    strategy = given.get("strategy", "auto")
    if isinstance(strategy, Strategy):
        return given
    name = strategy.lower() if isinstance(strategy, str) else type(strategy).__name__
    is_data_parallel = name.startswith("ddp") or name == "DDPStrategy"
    if not is_data_parallel and name not in ("auto", "single_device", "SingleDeviceStrategy"):
        raise UsageError(f"the strategy {name} {OWN_DISTRIBUTION}")
    devices = _number_of(given.get("devices", "auto"))
    processes = (devices or 1) * given.get("num_nodes", 1)
    if requested_ranks() is None and (processes > 1 or (is_data_parallel and devices is None)):
        count = "N" if devices is None else processes
        raise UsageError(f"the script asks Lightning for {count} processes with a batch each; pass --ranks {count}, or use mesh run")
    accelerator = given.get("accelerator")
    is_on_cpu = accelerator == "cpu" or type(accelerator).__name__ == "CPUAccelerator"
    return given | {"strategy": UnchangedStrategy("cpu" if is_on_cpu else None), "devices": 1, "num_nodes": 1}


def _number_of(devices: Any) -> int | None:
    """Returns None if the script takes all devices that it finds."""
    if str(devices) in ("auto", "-1"):
        return None
    if isinstance(devices, str) and "," in devices:
        return len(devices.replace(",", " ").split())
    return int(devices) if isinstance(devices, int | str) else len(devices)
