"""Refuses the uses of Lightning that a mesh cannot follow."""

import inspect
from typing import Any

from gradmesh_engine.compat import lightning as compat
from gradmesh_engine.compat.surface import LIGHTNING_HOOKS
from gradmesh_engine.compat.versions import LIGHTNING
from gradmesh_engine.interface import UsageError, logger

from .._adapters.common import or_mesh_run
from .._adapters.own_code import own_methods


def hook_owners(trainer: Any) -> list[Any]:
    return [trainer.lightning_module, *trainer.callbacks, *([] if trainer.datamodule is None else [trainer.datamodule])]


def check_trainer(trainer: Any, *, has_one_device: bool) -> None:
    for warning in LIGHTNING.warnings(compat.lightning.__version__):
        logger.warning(warning)
    module = trainer.lightning_module
    otherwise = or_mesh_run()
    if has_one_device:
        otherwise = f"or give the Trainer strategy='ddp_find_unused_parameters_true' and {otherwise.removeprefix('or ')}"
    if not module.automatic_optimization:
        raise UsageError(f"Lightning needs automatic optimization on a mesh; write the loop with gradmesh.attach(), {otherwise}")
    if "dataloader_iter" in inspect.signature(module.training_step).parameters:
        raise UsageError(f"training_step takes dataloader_iter, but the job hands out the batches; let it take a batch, {otherwise}")
    if any(isinstance(own, compat.callbacks.LearningRateFinder | compat.callbacks.BatchSizeFinder) for own in trainer.callbacks):
        raise UsageError("Lightning's Tuner needs one process; run it with python, and give the script the value that it finds")
    LIGHTNING_HOOKS.warn_of_unknown(compat.hook_names() & {name for owner in hook_owners(trainer) for name in own_methods(owner)})
