"""Builds a module without holding its parameters, and reads their initial values afterwards, one range of rows at a time.

If a script changes or views a parameter, or calls the module, between `gradmesh.build` and `attach`, each trainer holds those parameters
whole until then. Operators such as `set_` and `unsqueeze_` work only inside the function.
"""

import hashlib
import math
from collections.abc import Callable

import torch
from torch import nn

from ..compat.transformers import loading_in_one_thread
from ..errors import UsageError
from ..model.state_dict import match_weights, stored_tensors
from ..node.replies import ModelSignature
from .deferred import Deferred, Values, replace_data, values_of
from .recipes import File, FileRange, View
from .recording import Recorder

# The signature covers the first row of this many frozen parameters, because a part never reads all of them.
_SAMPLED_PARAMETERS = 8
# A job gets a warning if each trainer must hold more than this of the whole module.
MAX_HELD_BYTES = 2**26
_ONLY_ORDINARY = "but a module can be split only if it has ordinary parameters with values"

# Whether this process runs a script whose module is split, so that `gradmesh.build` must not hold the module's parameters.
defers_in_script = False


class InitialValues:
    """The values that a module has when it is built in the ordinary way, by the names that its tensors had then."""

    def __init__[Module: nn.Module](self, model: nn.Module, sources: dict[int, View | torch.Tensor]) -> None:
        """`sources` has the values of the parameters by their ids."""
        # The parameters of the whole module. A tied one has only its first name.
        self.parameters = dict(model.named_parameters())
        self._aliases = dict(model.named_parameters(remove_duplicate=False))
        self._sources = sources
        self._buffers = dict(model.named_buffers(remove_duplicate=False))

    def read(self, name: str, rows: slice | None = None) -> torch.Tensor:
        """Returns a new contiguous CPU tensor with a range of the first dimension of a parameter or a buffer, in its present type.

        Only those rows are read from a file. A tensor that was computed, such as a random one, is computed again as a whole in each call.
        """
        source: View | torch.Tensor
        if name in self._aliases:
            source, dtype = self._sources[id(self._aliases[name])], self._aliases[name].dtype
        else:
            source, dtype = self._buffers[name], self._buffers[name].dtype
        if isinstance(source, View):
            return source.read(rows).to(dtype)
        if rows is not None:
            source = source[rows]
        return source.detach().to("cpu", dtype, copy=True, memory_format=torch.contiguous_format)

    def load[Module: nn.Module](self, model: nn.Module, path: str, label: str, strict: bool, prefix: str = "") -> list[str]:
        """Does what `load_weights` does, but only notes where the parameters are in the file."""
        stored, notes = match_weights(model, stored_tensors(path, label), label, strict, prefix)
        file = File(path)
        others = {}
        for name, tensor in stored.items():
            view = View.dense(FileRange(file, tensor.position, tensor.size), tensor.dtype, tuple(tensor.shape))
            if name in self._aliases:
                self._sources[id(self._aliases[name])] = view
            else:
                others[name] = view.read()
        model.load_state_dict(others, strict=False)
        return notes

    def held_bytes(self) -> int:
        """Returns the size of the parameters whose values are in memory."""
        return sum(source.nbytes for source in self._sources.values() if isinstance(source, torch.Tensor))

    def warnings(self, function: str) -> list[str]:
        """Returns a warning if much of the module is in memory. `function` names the place in which the user should build it."""
        if self.held_bytes() <= MAX_HELD_BYTES:
            return []
        return [
            f"each trainer holds {self.held_bytes() / 1e6:,.0f} MB of parameters while it builds the module; create and load them "
            f"inside {function}, from safetensors or with torch.load(mmap=True)"
        ]

    def signature(self) -> ModelSignature:
        """Returns the fields of a description by which a trainer compares its module with that of the submitting node."""
        layout = [(name, tuple(p.shape), str(p.dtype), p.requires_grad) for name, p in self.parameters.items()]
        frozen = [name for name, parameter in self.parameters.items() if not parameter.requires_grad]
        stride = max(1, math.ceil(len(frozen) / _SAMPLED_PARAMETERS))
        total = 0.0
        for name in frozen[::stride]:
            first_row = self.read(name, slice(1) if self.parameters[name].ndim > 0 else None)
            total += first_row.float().nan_to_num(0, 0, 0).abs().sum().item()
        return {"whole": hashlib.sha256(repr(layout).encode()).hexdigest(), "frozenSum": total, "frozen": frozen}


def build_on_meta[Module: nn.Module](build: Callable[[], Module]) -> tuple[Module, InitialValues]:
    """Calls a function that returns a module, and holds only a few of its tensors at a time.

    The module's parameters are on the meta device, and its buffers are real. `InitialValues.held_bytes` counts the parameters that were in
    memory nevertheless: small ones, and those that come from NumPy, from `torch.load` without `mmap=True`, or from before the call.
    """
    model = _record(build)
    initial = initial_values_of(model)
    for parameter in model.parameters():
        replace_data(parameter, torch.empty(parameter.shape, dtype=parameter.dtype, device="meta"))
    return model, initial


def build_for_script[Module: nn.Module](build: Callable[[], Module]) -> Module:
    """Implements `gradmesh.build`. If the module will be split, its large parameters are `Deferred` tensors."""
    return _record(build) if defers_in_script else build()


def initial_values_of[Module: nn.Module](model: nn.Module) -> InitialValues:
    """Returns the present values of a module whose parameters are real or `Deferred`. The result keeps the real ones in memory."""
    return InitialValues(model, _sources_of(model))


def _record[Module: nn.Module](build: Callable[[], Module]) -> Module:
    # The recorder sees only the operators of this thread.
    with loading_in_one_thread(), Recorder() as recorder:
        model = build()
    if not isinstance(model, nn.Module):
        raise UsageError(f"the function returned a value of type {type(model).__name__}; return a torch.nn.Module")
    _check_parameters(model)
    for name, parameter in model.named_parameters():
        if type(parameter) not in (nn.Parameter, Deferred):
            raise UsageError(f"the parameter '{name}' is a {type(parameter).__name__}, {_ONLY_ORDINARY}")
        recipe = recorder.view_of(parameter)
        if recipe is not None:
            replace_data(parameter, Deferred.of(Values(recipe)))
    recorder.finish()
    return model


def _check_parameters[Module: nn.Module](model: nn.Module) -> None:
    owners: dict[int, str] = {}
    for name, parameter in model.named_parameters():
        if parameter.is_meta:
            raise UsageError(f"the parameter '{name}' is on the meta device, {_ONLY_ORDINARY}")
        if parameter.layout != torch.strided:
            raise UsageError(f"the parameter '{name}' has the layout {parameter.layout}, {_ONLY_ORDINARY}")
        memory = id(values_of(parameter)) if isinstance(parameter, Deferred) else parameter.data_ptr()
        owner = owners.setdefault(memory, name)
        if owner != name and parameter.numel() > 0:
            raise UsageError(f"'{owner}' and '{name}' are two parameters with the same memory; tie them with a.weight = b.weight")


def _sources_of[Module: nn.Module](model: nn.Module) -> dict[int, View | torch.Tensor]:
    _check_parameters(model)
    sources: dict[int, View | torch.Tensor] = {}
    for parameter in model.parameters():
        sources[id(parameter)] = values_of(parameter).source if isinstance(parameter, Deferred) else parameter.detach()
    return sources
