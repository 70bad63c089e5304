"""Builds a module without holding its parameters, and reads their initial values afterwards, one range of rows at a time."""

import contextlib
import hashlib
import os
from collections.abc import Callable, Iterator
from typing import TypeVar

import torch
from torch import nn

from ..channel import Message
from ..errors import UsageError
from ..state_dict import match_weights, stored_tensors
from .recipes import File, FileRange, View
from .recording import Recorder

# The signature covers the first row of this many frozen parameters, because a part never reads all of them.
_SAMPLED_PARAMETERS = 8
_ATTRIBUTE = "_gradmesh_initial_values"
_Module = TypeVar("_Module", bound=nn.Module)

# Whether this process runs a script whose module is split, so that `gradmesh.build` must not hold the module's parameters.
defers_in_script = False


class InitialValues:
    """The values that a module has when it is built in the ordinary way, by the names that its tensors had then."""

    def __init__(self, model: nn.Module, sources: dict[int, View | torch.Tensor] | None = None) -> None:
        """`sources` has the values of the parameters by their ids. Without it, the parameters must be real."""
        # The parameters of the whole module. A tied one has only its first name.
        self.parameters = dict(model.named_parameters())
        self._aliases = dict(model.named_parameters(remove_duplicate=False))
        self._sources = sources or {id(parameter): parameter.detach() for parameter in self.parameters.values()}
        self._buffers = dict(model.named_buffers(remove_duplicate=False))
        if sources is None and (name := next((name for name, p in self.parameters.items() if p.is_meta), None)):
            raise UsageError(f"the parameter '{name}' is on the meta device and has no values; create it inside gradmesh.build()")

    def read(self, name: str, rows: slice | None = None) -> torch.Tensor:
        """Returns a new contiguous CPU tensor with a range of the first dimension of a parameter or a buffer, in its present type.

        Only those rows are read from a file. A tensor that was computed, such as a random one, is computed again as a whole in each call.
        """
        tensor = self._aliases.get(name)
        source = self._buffers[name] if tensor is None else self._sources[id(tensor)]
        dtype = source.dtype if tensor is None else tensor.dtype
        if isinstance(source, View):
            return source.read(rows).to(dtype)
        return (source if rows is None else source[rows]).detach().to("cpu", dtype, copy=True, memory_format=torch.contiguous_format)

    def load(self, model: nn.Module, path: str, label: str, strict: bool) -> list[str]:
        """Does what `load_weights` does, but only notes where the parameters are in the file."""
        stored, notes = match_weights(model, stored_tensors(path, label), label, strict)
        file = File(path)
        given = {name: View.dense(FileRange(file, t.position, t.size), t.dtype, tuple(t.shape)) for name, t in stored.items()}
        self._sources |= {id(self._aliases[name]): view for name, view in given.items() if name in self._aliases}
        model.load_state_dict({name: view.read() for name, view in given.items() if name not in self._aliases}, strict=False)
        return notes

    def held_bytes(self) -> int:
        """Returns the size of the parameters whose values are in memory."""
        return sum(source.nbytes for source in self._sources.values() if isinstance(source, torch.Tensor))

    def signature(self) -> Message:
        """Returns the fields of a description by which a trainer compares its module with that of the submitting node."""
        layout = [(name, tuple(p.shape), str(p.dtype), p.requires_grad) for name, p in self.parameters.items()]
        frozen = [name for name, parameter in self.parameters.items() if not parameter.requires_grad]
        sampled = frozen[:: -(-len(frozen) // _SAMPLED_PARAMETERS) or 1]
        rows = (self.read(name, slice(1) if self.parameters[name].ndim > 0 else None) for name in sampled)
        total = sum(row.float().nan_to_num(0, 0, 0).abs().sum().item() for row in rows)
        return {"whole": hashlib.sha256(repr(layout).encode()).hexdigest(), "frozenSum": total, "frozen": frozen}


def build_on_meta(build: Callable[[], _Module]) -> tuple[_Module, InitialValues]:
    """Calls a function that returns a module, and holds only a few of its tensors at a time.

    The module's parameters are on the meta device, and its buffers are real. `InitialValues.held_bytes` counts the parameters that were in
    memory nevertheless: small ones, and those that come from NumPy, from `torch.load` without `mmap=True`, or from before the call.
    """
    with _loading_in_one_thread(), Recorder() as recorder:
        model = build()
    if not isinstance(model, nn.Module):
        raise UsageError(f"the function returned a value of type {type(model).__name__}; return a torch.nn.Module")
    sources = _move_to_meta(model, recorder)
    recorder.finish()
    initial = InitialValues(model, sources)
    vars(model)[_ATTRIBUTE] = _Attachment(initial)
    return model, initial


def initial_values_of(model: nn.Module) -> InitialValues:
    """Returns the values of a module that is real, or that `build_on_meta` has returned, or that contains such modules."""
    known: dict[int, View | torch.Tensor] = {}
    for module in model.modules():
        if (attachment := vars(module).get(_ATTRIBUTE)) is not None and attachment.initial is not None:
            known |= attachment.initial._sources
    if not all(id(parameter) in known for parameter in model.parameters() if parameter.is_meta):
        return InitialValues(model)
    return InitialValues(model, {id(p): known[id(p)] if p.is_meta else p.detach() for p in model.parameters()})


def replace_data(parameter: nn.Parameter, data: torch.Tensor) -> None:
    """Like an assignment to `parameter.data`, which cannot move a parameter to or from the meta device."""
    other = nn.Parameter(data, parameter.requires_grad)
    other.__dict__ = parameter.__dict__
    # torch.utils.swap_tensors refuses parameters with weak references, which recurrent layers keep. They remain valid here.
    torch._C._swap_tensor_impl(parameter, other)


class _Attachment:
    """Connects a module with its initial values. A copy of the module has other parameters, so it does not inherit them."""

    def __init__(self, initial: InitialValues | None = None) -> None:
        self.initial = initial

    def __reduce__(self) -> tuple[type, tuple[()]]:
        return _Attachment, ()


def _move_to_meta(model: nn.Module, recorder: Recorder) -> dict[int, View | torch.Tensor]:
    sources: dict[int, View | torch.Tensor] = {}
    owners: dict[int, str] = {}
    for name, parameter in model.named_parameters():
        if type(parameter) is not nn.Parameter or parameter.is_meta or parameter.layout != torch.strided:
            kind = "on the meta device" if parameter.is_meta else f"a {parameter.layout} {type(parameter).__name__}"
            raise UsageError(f"the parameter '{name}' is {kind}, but a module can be split only if it has ordinary parameters with values")
        owner = owners.setdefault(parameter.data_ptr(), name)
        if owner != name and parameter.numel() > 0:
            raise UsageError(f"'{owner}' and '{name}' are two parameters with the same memory; tie them with a.weight = b.weight")
        sources[id(parameter)] = recorder.view_of(parameter) or parameter.detach()
    for parameter in model.parameters():
        replace_data(parameter, torch.empty(parameter.shape, dtype=parameter.dtype, device="meta"))
    return sources


@contextlib.contextmanager
def _loading_in_one_thread() -> Iterator[None]:
    """Transformers converts weights in a pool of threads, whose operators the recorder would not see."""
    name = "HF_DEACTIVATE_ASYNC_LOAD"
    before = os.environ.get(name)
    os.environ[name] = "1"
    try:
        yield
    finally:
        if before is None:
            del os.environ[name]
        else:
            os.environ[name] = before
