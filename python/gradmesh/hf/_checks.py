"""Refuses the settings of Hugging Face's Trainer that a mesh cannot follow."""

import dataclasses
from typing import Any

import transformers

from gradmesh_engine.compat.surface import HF_ARGUMENTS, HF_HOOKS
from gradmesh_engine.compat.versions import TRANSFORMERS
from gradmesh_engine.interface import UsageError, logger, report_difference

from .._adapters.common import check_version
from .._adapters.own_code import mentioned_names, own_methods

_GRADIENT_NAMES = {"grad", "clip_grad_norm_", "clip_grad_value_", "zero_grad"}


def check_trainer(trainer: Any) -> None:
    check_version(TRANSFORMERS, transformers.__version__)
    for warning in TRANSFORMERS.warnings(transformers.__version__):
        logger.warning(warning)
    arguments = trainer.args
    is_active = {
        "auto_find_batch_size": arguments.auto_find_batch_size,
        "past_index": getattr(arguments, "past_index", -1) >= 0,
        "deepspeed": trainer.is_deepspeed_enabled,
        "fsdp": trainer.is_fsdp_enabled,
        "parallelism_config": getattr(arguments.parallelism_config, "total_size", 1) > 1,
    }
    HF_ARGUMENTS.refuse(name for name in is_active if is_active[name])
    optimizer = getattr(arguments.optim, "value", arguments.optim)
    if optimizer.endswith(("lomo", "_layerwise")):
        raise UsageError(f"the optimizer {optimizer} steps during the backward pass, before the gradients are summed; choose another one")

    fields = [field for field in dataclasses.fields(transformers.TrainingArguments) if field.init]
    HF_ARGUMENTS.warn_of_unknown(field.name for field in fields if getattr(arguments, field.name) != _default_of(field))
    callbacks = [own_methods(callback) for callback in trainer.callback_handler.callbacks]
    HF_HOOKS.warn_of_unknown(name for own in callbacks for name in own if name in vars(transformers.TrainerCallback))

    for name, methods in [("training_step", own_methods(trainer)), *(("on_substep_end", own) for own in callbacks)]:
        if arguments.gradient_accumulation_steps > 1 and mentioned_names(methods.get(name)) & _GRADIENT_NAMES:
            report_difference(
                f"the script's {name} uses gradients, which are not the sum of the step's batches so far, as they are in one process; "
                "move that code to a callback's on_pre_optimizer_step"
            )


def _default_of(field: Any) -> Any:
    return field.default if field.default_factory is dataclasses.MISSING else field.default_factory()
