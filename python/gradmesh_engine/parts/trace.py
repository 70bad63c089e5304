"""Follows one forward pass, to find the order of a model's layers, the tensors that each uses, and where the model can be cut.

It needs no weights: parameters on the meta device are replaced with constants, and their matrix products are skipped.
"""

import contextlib
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import nn
from torch.nn import functional
from torch.overrides import TorchFunctionMode
from torch.utils.weak import WeakTensorKeyDictionary

from ..compat.torch import is_checkpointing, version_of
from ..compat.torch_tensors import base_of, is_base_getter
from ..data.batches import tensors_in
from .calls import Arguments, Place, constant_like, intercept, map_tensors, outline_of, places_in, with_values
from .deferred import replace_data

_LISTS = (nn.ModuleList, nn.Sequential)
_PRODUCTS = (
    functional.linear,
    torch.addmm,
    functional.conv1d,
    functional.conv2d,
    functional.conv3d,
    functional.scaled_dot_product_attention,
)
# These functions take only the shape, type or device from their further arguments.
_READ_ONLY_FIRST = ("to", "type_as", "expand_as", "view_as", "reshape_as")


@dataclass
class Segment:
    """What runs from the first call of one layer until that of the next."""

    start: str
    # The arguments of that call that earlier segments have computed from their parameters, or have drawn at random.
    crossing: list[Place] = field(default_factory=list)
    # Why a stage cannot begin here.
    obstacle: str | None = None
    # Whether later code uses a result of an earlier segment that is not among those arguments.
    is_bypassed: bool = False
    # The names of the parameters and buffers that it uses.
    tensors: set[str] = field(default_factory=set)


@dataclass
class Trace:
    segments: list[Segment]
    # The layers that later stages need not run, because a placeholder can stand in for their output.
    skippable: list[str]
    # The buffers that the forward pass changes.
    written: set[str]
    # The parameters and buffers that this batch does not use, although another one may.
    unseen: list[str]


def named_state(model: nn.Module) -> dict[str, torch.Tensor]:
    """Returns the parameters and buffers. A tied one has its first name."""
    return dict([*model.named_parameters(), *model.named_buffers()])


def trace(model: nn.Module, run: Callable[[], object], cuts: Collection[str]) -> Trace:
    """`run` computes the loss of a small batch. A segment starts at each of the `cuts`, and at each outer layer that has parameters."""
    layers = {name: layer for name, layer in _outer_layers(model, "", cuts) if layer.state_dict(keep_vars=True)}
    first_names = dict(model.named_modules())
    layers = {name: layer for name, layer in layers.items() if name in first_names}
    versions = {name: (buffer, version_of(buffer)) for name, buffer in model.named_buffers()}
    with contextlib.ExitStack() as undo:
        for parameter in model.parameters():
            if parameter.is_meta:
                undo.callback(replace_data, parameter, parameter.detach())
                replace_data(parameter, constant_like(parameter, 0.01, torch.device("cpu")))
        tracer = _Tracer(model, layers)
        for name in {*layers, *cuts}:
            undo.callback(intercept(model.get_submodule(name), name, tracer.call))
        with torch.no_grad(), tracer:
            run()
    buffers = dict(model.named_buffers())
    written = {name for name, (buffer, version) in versions.items() if version_of(buffer) != version or buffers.get(name) is not buffer}
    skippable = [name for name, is_skippable in tracer.skippable.items() if is_skippable]
    seen = {name for segment in tracer.segments for name in segment.tensors}
    return Trace(tracer.segments, skippable, written, [name for name in named_state(model) if name not in seen])


def _outer_layers(module: nn.Module, prefix: str, cuts: Collection[str]) -> Iterator[tuple[str, nn.Module]]:
    """Yields the elements of the outermost lists of layers, and the modules around them that contain no list and no cut."""
    for key, child in module.named_children():
        name = f"{prefix}{key}"
        has_list = not isinstance(module, _LISTS) and any(isinstance(inner, _LISTS) for inner in child.modules())
        if has_list or isinstance(child, nn.ModuleList | nn.ModuleDict) or any(cut.startswith(f"{name}.") for cut in cuts):
            yield from _outer_layers(child, f"{name}.", cuts)
        else:
            yield name, child


class SkippedProducts(TorchFunctionMode):
    """While it is active, a forward pass gives outputs of the right shapes at little cost. Their values mean nothing."""

    def __torch_function__(self, function: Any, _types: Any, args: Any = (), kwargs: Any = None) -> Any:
        return _compute(function, args, kwargs or {})


class _Tracer(TorchFunctionMode):
    def __init__(self, model: nn.Module, layers: dict[str, nn.Module]) -> None:
        super().__init__()
        self.segments = [Segment("")]
        self.skippable: dict[str, bool] = {}
        self._layers = layers
        self._names = {id(tensor): name for name, tensor in named_state(model).items()}
        # For each tensor that a later stage could not compute by itself: the last segment that has computed or received it.
        self._origins: Any = WeakTensorKeyDictionary()
        self._is_in_layer = False

    def call(self, name: str, proceed: Callable[[Arguments], Any], arguments: Arguments) -> Any:
        if self._is_in_layer:
            return proceed(arguments)
        if all(segment.start != name for segment in self.segments):
            arguments = self._begin_segment(name, arguments)
        if name not in self._layers:
            return proceed(arguments)
        # A layer needs all its tensors, even if this batch does not use them, as with a mixture of experts.
        self.segments[-1].tensors |= {self._names[id(t)] for t in named_state(self._layers[name]).values() if id(t) in self._names}
        self._is_in_layer = True
        try:
            output = proceed(arguments)
        finally:
            self._is_in_layer = False
        try:
            outline_of(output)
        except TypeError:
            self.skippable[name] = False
            return output
        self.skippable.setdefault(name, True)
        return map_tensors(output, lambda tensor: self._mark(tensor.clone()))

    def _begin_segment(self, name: str, arguments: Arguments) -> Arguments:
        crossing = {place: tensor for place, tensor in places_in(arguments) if tensor in self._origins}
        values = {place: tensor.clone() for place, tensor in crossing.items()}
        self.segments.append(Segment(name, list(crossing)))
        if not any(tensor.is_floating_point() for tensor in crossing.values()):
            self.segments[-1].obstacle = "it gets no activations from the layers before it"
        elif is_checkpointing():
            self.segments[-1].obstacle = "it is called inside torch.utils.checkpoint"
        for place, tensor in crossing.items():
            self._mark(values[place])
            if base_of(tensor) is None:
                self._mark(tensor)
        return with_values(arguments, values)

    def _mark(self, tensor: torch.Tensor) -> torch.Tensor:
        if id(tensor) not in self._names:
            self._origins[tensor] = len(self.segments) - 1
        return tensor

    def __torch_function__(self, function: Any, _types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name, options = getattr(function, "__name__", ""), kwargs or {}
        generator = None if self._is_in_layer else torch.get_rng_state()
        result = _compute(function, args, options)
        is_random = generator is not None and not torch.equal(generator, torch.get_rng_state())
        outputs = [args[0]] if name == "__setitem__" else list(tensors_in(result))
        if not outputs or is_base_getter(function):
            return result
        inputs = _tensors_read_by(name, args, options)
        self.segments[-1].tensors |= {self._names[id(tensor)] for tensor in inputs if id(tensor) in self._names}
        for origin in {self._origins[tensor] for tensor in inputs if tensor in self._origins}:
            self._note_bypass(origin)
        if is_random or any(isinstance(tensor, nn.Parameter) or tensor in self._origins for tensor in inputs):
            for tensor in outputs:
                self._mark(tensor)
                base = base_of(tensor)
                if base is not None and _writes_in_place(name):
                    self._mark(base)
        return result

    def _note_bypass(self, origin: int) -> None:
        source = f"'{self.segments[origin].start}'" if origin > 0 else "the first layers"
        for segment in self.segments[origin + 1 :]:
            segment.is_bypassed = True
            segment.obstacle = segment.obstacle or f"a result of {source} is used later without being one of its arguments"


def _tensors_read_by(name: str, args: Any, options: dict[str, Any]) -> list[torch.Tensor]:
    """Returns the arguments of a function of whose values it makes use."""
    if name.startswith("new_") or name.endswith("_like"):
        return list(tensors_in(args[1:]))
    if name in _READ_ONLY_FIRST:
        return list(tensors_in(args[:1]))
    return list(tensors_in([args, options]))


def _writes_in_place(name: str) -> bool:
    return name == "__setitem__" or name.startswith("__i") or (name.endswith("_") and not name.endswith("__"))


def _compute(function: Any, args: Any, options: dict[str, Any]) -> Any:
    if getattr(function, "__name__", "").endswith("grouped_mm"):
        # This product of a mixture of experts refuses the strides of a constant.
        return function(*map_tensors(tuple(args), torch.Tensor.contiguous), **options)
    if function not in _PRODUCTS:
        return function(*args, **options)
    first = next(tensors_in([args, options]))
    # Autocast does not apply to the meta device.
    dtype = torch.get_autocast_dtype(first.device.type) if torch.is_autocast_enabled(first.device.type) else first.dtype
    shapes, named = map_tensors((tuple(args), options), lambda tensor: tensor.to("meta", dtype if tensor.is_floating_point() else None))
    return torch.zeros_like(function(*shapes, **named), device=first.device)
