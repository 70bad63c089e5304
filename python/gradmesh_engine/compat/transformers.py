"""The private names of transformers and PEFT, and the patches of the Trainer. Neither library is imported until a model needs it."""

import contextlib
import importlib
import re
import sys
from collections.abc import Iterable
from typing import Any

import torch
from torch import nn

from .patching import environment


def loading_in_one_thread() -> contextlib.AbstractContextManager[None]:
    """Keeps `from_pretrained` from converting weights in a pool of threads."""
    return environment(HF_DEACTIVATE_ASYNC_LOAD="1")


def has_added_adapter(model: nn.Module) -> bool:
    """Whether `add_adapter` or `load_adapter` has been called on a model, which does not make it a `PeftModel`."""
    return bool(getattr(model, "_hf_peft_config_loaded", False))


def tie_patterns(model: nn.Module) -> list[str]:
    """Returns regular expressions for the names of the weights that the model's class ties to others."""
    return [pattern for module in model.modules() for pattern in getattr(module, "_tied_weights_keys", None) or []]


def unsaved_names(model: Any) -> set[str]:
    """Returns the keys of the model's `state_dict` that `save_pretrained` leaves out."""
    return set(model._keys_to_ignore_on_save or [])


def save_custom_code(model: Any, folder: str) -> None:
    """Copies the source of a model that is registered for an auto class, as `save_pretrained` does."""
    if model._auto_class is not None:
        importlib.import_module("transformers.dynamic_module_utils").custom_object_save(model, folder, config=model.config)


def in_published_format(model: Any, tensors: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    """Returns tensors of a model's `state_dict` as `save_pretrained` writes them. A tensor that is only renamed stays the same object.

    Transformers renames, joins and splits the tensors of some models when it loads them, and reverses that when it saves them.
    """
    modeling: Any = importlib.import_module("transformers.modeling_utils")
    if hasattr(modeling, "revert_weight_conversion"):
        return dict(modeling.revert_weight_conversion(model, dict(tensors)))
    # Version 4 only renames, and only in vision-language models.
    classes = [kind.__name__.lower() for kind in type(model).__mro__]
    if not any(family in name for name in classes for family in getattr(modeling, "VLMS", [])):
        return tensors
    return {_published_name(name, model._checkpoint_conversion_mapping): tensor for name, tensor in tensors.items()}


def _published_name(name: str, renamings: dict[str, str]) -> str:
    """`renamings` maps patterns of published names to their replacements."""
    for pattern, replacement in renamings.items():
        if re.search(replacement, name):
            plain_pattern = re.sub(r"\(.*\)", "", pattern.removeprefix("^"))
            return re.sub(replacement, plain_pattern, name)
    return name


# The Trainer


def has_epoch_method(trainer_class: type) -> bool:
    """Whether the Trainer runs each epoch in the method that gradmesh.hf overrides."""
    return hasattr(trainer_class, "_run_epoch")


def use_one_gpu(arguments: Any) -> None:
    """The Trainer would use DataParallel on all GPUs that it sees, and multiply the batch size by their number."""
    arguments._n_gpu = 1


def set_loader_batch_size(trainer: Any, size: int) -> None:
    trainer._train_batch_size = size


def set_logged_step(trainer: Any, step: int) -> None:
    """The next logged loss is the mean over the steps after this one."""
    trainer._globalstep_last_logged = step


def set_first_step(trainer: Any, step: int) -> None:
    """The final loss is the mean over the steps after this one, in the versions that have this attribute."""
    trainer._initial_global_step = step


def ignore_sigterm(trainer: Any) -> None:
    """With `enable_jit_checkpoint`, the signal would end the training as if it were complete."""
    for callback in trainer.callback_handler.callbacks:
        if type(callback).__name__ == "JITCheckpointCallback":
            callback.jit_manager = None


def running_losses(trainer: Any) -> dict[str, Any]:
    """Returns the step of the latest log, and the sums of the losses before and after it."""
    return {"loggedStep": trainer._globalstep_last_logged, "losses": [trainer._total_loss_scalar, trainer._tr_loss.item()]}


def load_running_losses(trainer: Any, state: dict[str, Any]) -> None:
    set_logged_step(trainer, state["loggedStep"])
    trainer._total_loss_scalar = state["losses"][0]
    trainer._tr_loss.fill_(state["losses"][1])


def run_training_forward(trainer: Any, batch: Any) -> None:
    """Does what `training_step` does before its backward pass."""
    trainer.model_wrapped.train()
    with trainer.compute_loss_context_manager():
        trainer.compute_loss(trainer.model_wrapped, trainer._prepare_inputs(batch))


def register_recorded_outputs(modules: Iterable[Any]) -> None:
    """Does for unpickled models what their constructors do. They would otherwise return no hidden states or attention weights."""
    registry = getattr(sys.modules.get("transformers.modeling_utils"), "_CAN_RECORD_REGISTRY", None)
    for module in modules if registry is not None else ():
        if hasattr(type(module), "_can_record_outputs"):
            # Newer releases have a class that makes this key from the model.
            registry[str(type(module)) if type(registry) is dict else module] = module._can_record_outputs  # type: ignore[index]
