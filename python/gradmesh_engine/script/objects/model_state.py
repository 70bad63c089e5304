"""The part of a model's `state_dict()` that has no place in the `parameters` arena."""

from typing import Any

import torch
from torch import nn

from ...compat.torch import own_buffers
from ...model.live_buffers import LiveBuffers
from ...model.quantized import is_wrapper
from .packing import PackedState


class ModelState:
    """It has what `get_extra_state()` returns, and buffers that float32 cannot hold, that appear later or that change their shape."""

    def __init__(self, model: nn.Module, buffers: LiveBuffers) -> None:
        self._model, self._buffers = model, buffers
        self._initial = {name: _digest(name, value) for name, value in self.state_dict().items()}

    def state_dict(self) -> dict[str, Any]:
        return self._without(self._buffers.bound())

    def changed(self) -> dict[str, Any]:
        """Leaves out what each trainer has built for itself, such as a large mask."""
        entries = self._without(self._buffers.covered())
        return {name: value for name, value in entries.items() if _digest(name, value) != self._initial.get(name)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        modules, others = dict(self._model.named_modules(remove_duplicate=False)), {}
        for name, value in state.items():
            prefix, _, key = name.rpartition(".")
            module = modules.get(prefix)
            if module is None or key not in own_buffers(module):
                others[name] = value
                continue
            buffer = own_buffers(module)[key]
            if buffer is not None and (buffer.shape, buffer.dtype) == (value.shape, value.dtype):
                buffer.data.copy_(value)
            else:
                own_buffers(module)[key] = value.to(self._buffers.device if buffer is None else buffer.device)
        if not others:
            return
        whole = self._model.state_dict()
        whole.update(others)
        for name in self._model.load_state_dict(whole, strict=False).unexpected_keys:
            prefix, _, key = name.rpartition(".")
            if name in others and prefix in modules and isinstance(others[name], torch.Tensor):
                modules[prefix].register_buffer(key, others[name])

    def _without(self, addresses: set[int]) -> dict[str, Any]:
        parameters = dict(self._model.named_parameters(remove_duplicate=False))
        addresses = (addresses | {parameter.data_ptr() for parameter in parameters.values()}) - {0}
        # A quantized layer adds the parts of its frozen weight.
        quantized = tuple(name.rpartition(".")[0] + "." for name, p in parameters.items() if type(p) is not nn.Parameter)
        entries = {}
        for name, value in self._model.state_dict().items():
            is_placed = isinstance(value, torch.Tensor) and not value.is_sparse and (is_wrapper(value) or value.data_ptr() in addresses)
            if not (is_placed or name in parameters or name.startswith(quantized)):
                entries[name] = value
        return entries


class ExtraStates:
    """What `get_extra_state()` returns. It stands for a `ModelState` in a split model, whose `state_dict()` needs all parts."""

    def __init__(self, model: nn.Module) -> None:
        self._layers = {
            name: layer for name, layer in model.named_modules() if type(layer).set_extra_state is not nn.Module.set_extra_state
        }

    def state_dict(self) -> dict[str, Any]:
        return {_extra_key(name): layer.get_extra_state() for name, layer in self._layers.items()}

    changed = state_dict

    def load_state_dict(self, state: dict[str, Any]) -> None:
        for name, layer in self._layers.items():
            key = _extra_key(name)
            if key in state:
                layer.set_extra_state(state[key])


def _extra_key(layer: str) -> str:
    return f"{layer}._extra_state".lstrip(".")


def _digest(name: str, value: Any) -> str:
    return PackedState({name: value}, origin="the model's state_dict()").digest([])
