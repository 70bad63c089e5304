"""Refuses the uses of Lightning that a mesh cannot follow."""

from typing import Any

from gradmesh_engine.compat import lightning as compat
from gradmesh_engine.compat.surface import LIGHTNING_HOOKS
from gradmesh_engine.compat.versions import LIGHTNING
from gradmesh_engine.interface import UsageError, job_settings, logger, other_commands
from gradmesh_engine.user_functions import signature_of

from .._adapters.own_code import mentioned_names, own_methods, reached_methods


def hook_owners(trainer: Any) -> list[Any]:
    return [trainer.lightning_module, *trainer.callbacks, *([] if trainer.datamodule is None else [trainer.datamodule])]


def can_add_groups() -> bool:
    """Whether the job can train parameters that the optimizer gets after the start."""
    settings = job_settings()
    return not (settings.volatile or settings.is_split)


def may_add_groups(trainer: Any) -> bool:
    owners = hook_owners(trainer)
    hooks = reached_methods(owners, (name for owner in owners for name in own_methods(owner) if name.startswith("on_")))
    has_finetuning = any(isinstance(own, compat.callbacks.BaseFinetuning) for own in trainer.callbacks)
    return has_finetuning or any("add_param_group" in mentioned_names(hook) for hook in hooks)


def check_schedules(trainer: Any, epochs: int) -> None:
    """Refuses at the start what a callback is known to do in one of the training's epochs."""
    for own in trainer.callbacks:
        if isinstance(own, compat.callbacks.GradientAccumulationScheduler):
            if any(batches > 1 for epoch, batches in own.scheduling.items() if epoch < epochs):
                raise UsageError(
                    "GradientAccumulationScheduler changes the size of a step, which the job must keep; "
                    f"give the Trainer accumulate_grad_batches instead, or use {other_commands()}"
                )
        elif isinstance(own, compat.callbacks.BackboneFinetuning) and own.unfreeze_backbone_at_epoch < epochs and not can_add_groups():
            optimized = {p for optimizer in trainer.optimizers for group in optimizer.param_groups for p in group["params"]}
            if not optimized.issuperset(trainer.lightning_module.backbone.parameters()):
                raise UsageError(
                    "BackboneFinetuning adds parameters to the optimizer, which needs a new run with a synchronous strategy and a whole "
                    f"model; use --strategy allreduce without --shard and --pipeline, or use {other_commands()}"
                )


def check_trainer(trainer: Any, *, has_one_device: bool) -> None:
    for warning in LIGHTNING.warnings(compat.lightning.__version__):
        logger.warning(warning)
    module = trainer.lightning_module
    if not module.automatic_optimization:
        raise UsageError(f"mesh train needs Lightning's automatic optimization; use {other_commands(not has_one_device)}")
    if "dataloader_iter" in signature_of(module.training_step).parameters:
        otherwise = f"or use {other_commands(not has_one_device)}"
        raise UsageError(f"training_step takes dataloader_iter, but the job hands out the batches; let it take a batch, {otherwise}")
    if any(isinstance(own, compat.callbacks.LearningRateFinder | compat.callbacks.BatchSizeFinder) for own in trainer.callbacks):
        raise UsageError("Lightning's Tuner needs one process; run it with python, and give the script the value that it finds")
    LIGHTNING_HOOKS.warn_of_unknown(compat.hook_names() & {name for owner in hook_owners(trainer) for name in own_methods(owner)})
