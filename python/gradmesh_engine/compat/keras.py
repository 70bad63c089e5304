"""The private names of Keras that the engine uses, and its patch. python/tests/test_compat_keras.py has a test for each."""

from typing import Any

import keras
import torch


def logits_of(output: torch.Tensor) -> torch.Tensor | None:
    """Returns the input of the softmax or the sigmoid that has computed a tensor."""
    return getattr(output, "_keras_logits", None)


def mask_of(output: torch.Tensor) -> torch.Tensor | None:
    """Returns which positions of a layer's output are not padding, if a layer has marked any."""
    return getattr(output, "_keras_mask", None)


def producer_of(tensor: Any) -> Any:
    """Returns the layer or the operation whose output a symbolic tensor of a model is."""
    return tensor._keras_history.operation


def seed_states(model: Any) -> list[Any]:
    """Returns the variables from which layers such as `Dropout` take their random numbers. Each holds a seed and a counter."""
    return [variable for variable in model.variables if variable.name == "seed_generator_state"]


def name_optimizers_portably(model: Any) -> None:
    """Patches a model's `get_compile_config`. It would record the optimizer's subclass for PyTorch, which other backends cannot load."""

    def compile_config() -> Any:
        config = type(model).get_compile_config(model)
        _rename_optimizers(config)
        return config

    model.get_compile_config = compile_config
    for layer in model.layers:
        if isinstance(layer, keras.Model):
            name_optimizers_portably(layer)


def _rename_optimizers(config: object) -> None:
    if isinstance(config, dict):
        if str(config.get("module")).startswith("keras.src.backend.torch.optimizers"):
            config.update(module="keras.optimizers", registered_name=None)
        config = list(config.values())
    if isinstance(config, list):
        for item in config:
            _rename_optimizers(item)
