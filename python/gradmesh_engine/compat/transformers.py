"""The private names of transformers and PEFT with which a model is built in parts and saved. Neither is imported until a model needs it."""

import contextlib
import importlib
import os
import re
from collections.abc import Iterator
from typing import Any

import torch
from torch import nn

_SERIAL_LOADING = "HF_DEACTIVATE_ASYNC_LOAD"


@contextlib.contextmanager
def loading_in_one_thread() -> Iterator[None]:
    """Keeps `from_pretrained` from converting weights in a pool of threads."""
    before = os.environ.get(_SERIAL_LOADING)
    os.environ[_SERIAL_LOADING] = "1"
    try:
        yield
    finally:
        if before is None:
            del os.environ[_SERIAL_LOADING]
        else:
            os.environ[_SERIAL_LOADING] = before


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
