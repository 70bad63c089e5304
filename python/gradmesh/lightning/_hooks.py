"""Gives Lightning's hooks around a batch and around the preparation of data what they get in one process."""

import inspect
import itertools
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch

from gradmesh_engine.compat import lightning as compat
from gradmesh_engine.interface import generator_states, job_settings, one_at_a_time, private_folders

from .._adapters.common import checksums
from .._adapters.model_watch import BETWEEN_BATCHES, ModelWatch
from .._adapters.own_code import assigned_names, mentioned_names, own_methods, reached_methods, uses_of_argument
from .._adapters.own_state import is_clock_reading
from ._checks import hook_owners

# The position of the batch among the arguments of a module's hook. A callback gets two more before them.
_BATCH_POSITIONS = {"on_train_batch_start": 0, "on_train_batch_end": 1}
_COMPUTATION = ("training_step", "forward", "on_before_batch_transfer", "on_after_batch_transfer")
_preparations = itertools.count()


def hooks_with_batch(trainer: Any) -> set[str]:
    """Returns the names of the hooks around a training batch that look at that batch."""
    return {name for name in _BATCH_POSITIONS for owner in hook_owners(trainer) if uses_batch(owner, name)}


def uses_batch(owner: Any, name: str) -> bool:
    hook = getattr(owner, name, None)
    if hook is not None and not (inspect.isfunction(hook) or inspect.ismethod(hook)):
        # The code of a partial function or of a callable object is not examined.
        return True
    offset = 2 if isinstance(owner, compat.callbacks.Callback) else 0
    defined = _BATCH_POSITIONS if isinstance(owner, compat.callbacks.ThroughputMonitor) else own_methods(owner)
    return name in defined and bool(uses_of_argument(hook, _BATCH_POSITIONS[name] + offset))


def watch_between_batches(trainer: Any) -> ModelWatch | None:
    """Returns None unless the script's hooks may run between accumulated batches. They may change an average that the loss does not use."""
    module = trainer.lightning_module
    names = (name for owner in hook_owners(trainer) for name in own_methods(owner))
    if trainer.accumulate_grad_batches == 1 or not any(name.startswith(("on_", "optimizer_")) for name in names):
        return None
    read = set().union(*map(mentioned_names, reached_methods([module], _COMPUTATION)))
    used = [child for name, child in module.named_children() if name in read]
    return ModelWatch(module, used, f"a hook changes the {{}} {BETWEEN_BATCHES}; move that code to on_before_optimizer_step")


class BatchSettings:
    """The attributes that the hooks around a batch may set and that its computation may read, such as the factor of a term of the loss."""

    def __init__(self, trainer: Any) -> None:
        module = trainer.lightning_module
        self._places: list[tuple[Any, str]] = []
        if trainer.accumulate_grad_batches == 1:
            return
        owners = [*hook_owners(trainer), *module.modules()]
        hooks = reached_methods(owners, _BATCH_POSITIONS)
        computation = reached_methods(owners, _COMPUTATION)
        names = set().union(*map(mentioned_names, hooks)).difference(*map(assigned_names, computation))
        read = set().union(*map(mentioned_names, computation))
        for owner in [*owners, module.hparams] if names else []:
            own = names & (read | mentioned_names(getattr(type(owner), "forward", None)))
            self._places += [(owner, name) for name in sorted(own) if not isinstance(getattr(type(owner), name, None), property)]

    def read(self) -> set[tuple[str, int, str]]:
        """Returns the name, the owner and the value of each."""
        found = set()
        for owner, name in self._places:
            value = getattr(owner, name, None)
            if isinstance(value, int | float | str) and not is_clock_reading(name, value):
                found.add((name, id(owner), str(value)))
            elif type(value) is torch.Tensor:
                found.add((name, id(owner), checksums(value)))
        return found


def prepare_once(trainer: Any, prepare_data: Callable[[], None]) -> None:
    """Prepares the data on the first trainer of a node, while the others on its machine wait. A second call could rewrite their files."""
    if not any("prepare_data" in own_methods(owner) for owner in hook_owners(trainer)):
        return prepare_data()
    # The prepared files may be in the private folder, or in the job's temporary one, which does not outlast its processes.
    name = f"prepared-{next(_preparations)}"
    marker = Path(tempfile.gettempdir(), name)

    def effects() -> Any:
        return generator_states(), [{name: id(value) for name, value in vars(owner).items()} for owner in hook_owners(trainer)]

    with one_at_a_time():
        if marker.exists() and any(Path(folder, name).exists() for folder in private_folders(job_settings().scratch)):
            return
        before = effects()
        prepare_data()
        # A script for one process may rely on more than the files, and each trainer then has to run the hook.
        if effects() == before:
            marker.touch()
            Path(job_settings().scratch, name).touch()
