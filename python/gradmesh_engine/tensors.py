"""Connects a module's parameters, gradients and buffers with the flat float32 arrays that a trainer works on."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import BinaryIO

import torch
from torch import nn

from .channel import Message, bytes_of
from .errors import UsageError

# float32 holds every integer up to this value, and sums of such values cannot overflow.
_MAX_SHARED_VALUE = 2**24
# A larger buffer that is not persistent is a mask or a table, which each trainer computes for itself.
_MAX_SHARED_CACHE = 2**16


@dataclass
class Slot:
    """A tensor's range in a flat array."""

    name: str
    tensor: torch.Tensor
    offset: int
    shape: torch.Size

    @property
    def end(self) -> int:
        return self.offset + int(self.shape.numel())

    def view(self, flat: torch.Tensor) -> torch.Tensor:
        return flat[self.offset : self.end].view(self.shape)


def lay_out(named: list[tuple[str, torch.Tensor]]) -> list[Slot]:
    slots: list[Slot] = []
    for name, tensor in named:
        slots.append(Slot(name, tensor, total_of(slots), tensor.shape))
    return slots


def total_of(slots: list[Slot]) -> int:
    return slots[-1].end if slots else 0


def bucket_firsts(slots: list[Slot], count: int) -> list[int]:
    """Divides slots into at most `count` buckets. Returns the index of each bucket's first slot, from the last bucket to the first."""
    total = total_of(slots)
    firsts = {next((i for i, slot in enumerate(slots) if slot.offset >= total * bucket / count), 0) for bucket in range(count)}
    return sorted(firsts, reverse=True)


def describe_layout(slots: list[Slot]) -> list[Message]:
    return [{"name": slot.name, "shape": list(slot.shape), "offset": slot.offset, "size": slot.shape.numel()} for slot in slots]


def write_values(slots: list[Slot], file: BinaryIO) -> None:
    for slot in slots:
        file.write(bytes_of(slot.tensor.float()))


def trained_slots(model: nn.Module) -> list[Slot]:
    """Lays out the trainable parameters. Tied weights are one parameter, so they stay tied."""
    slots = lay_out([(name, parameter) for name, parameter in model.named_parameters() if parameter.requires_grad])
    if total_of(slots) == 0:
        raise UsageError("the module has no parameter to train; leave one with requires_grad=True that --freeze does not match")
    owners: dict[int, str] = {}
    for slot in slots:
        if slot.tensor.dtype not in (torch.float32, torch.bfloat16):
            raise UsageError(
                f"the parameter '{slot.name}' is {slot.tensor.dtype}, but trained parameters must be float32 or bfloat16; "
                "call .float() on the module, and pass --precision to compute in 16 bits"
            )
        owner = owners.setdefault(slot.tensor.data_ptr(), slot.name)
        if owner != slot.name and slot.tensor.numel() > 0 and not slot.tensor.is_meta:
            raise UsageError(f"'{owner}' and '{slot.name}' are two parameters with the same memory; tie them with a.weight = b.weight")
    return slots


class Parameters:
    """The trainable parameters. For one in bfloat16, the flat array has the exact values, and the module computes with a rounded copy."""

    def __init__(self, model: nn.Module) -> None:
        self._use(trained_slots(model))

    def _use(self, slots: list[Slot]) -> None:
        self.slots = slots
        self.total = total_of(slots)
        self._flat: torch.Tensor | None = None
        self._views: list[torch.Tensor] = []
        self._rounded: dict[int, torch.Tensor] = {}

    def bind(self, flat: torch.Tensor) -> None:
        """Makes the parameters views of `flat`, or gives them its values."""
        if self._follow(flat):
            for slot, view in zip(self.slots, self._views, strict=True):
                slot.tensor.data = view

    def _follow(self, flat: torch.Tensor) -> bool:
        """Brings the tensors that the module computes with up to date, and returns whether they are other ones than before."""
        if self._flat is None:
            rounded = [(index, slot) for index, slot in enumerate(self.slots) if slot.tensor.dtype != flat.dtype]
            self._rounded = {index: flat.new_empty(slot.shape, dtype=slot.tensor.dtype) for index, slot in rounded}
        for index, tensor in self._rounded.items():
            tensor.copy_(self.slots[index].view(flat))
        if flat is self._flat:
            return False
        self._flat = flat
        self._views = [self._rounded.get(index, slot.view(flat)) for index, slot in enumerate(self.slots)]
        return True

    def check_bound(self) -> None:
        """Binds the parameters again that the module has moved, as recurrent layers do on a GPU."""
        for slot, view in zip(self.slots, self._views, strict=True):
            if slot.tensor.data_ptr() == view.data_ptr():
                continue
            if slot.tensor.device != view.device or not torch.equal(slot.tensor, view):
                raise UsageError(f"the module replaced its parameter '{slot.name}' during a step; only the optimizer may change it")
            slot.tensor.data = view


class Gradients:
    """Moves each gradient into a flat array as soon as autograd has finished it.

    The `grad` attributes are not views of that array, because `zero_grad()` would detach them and the array would have to be cleared.
    """

    def __init__(self, parameters: Parameters, buckets: int) -> None:
        self._slots = parameters.slots
        self._firsts = bucket_firsts(self._slots, buckets)
        # A part of a model may have nothing to train.
        self.buckets = [self._slots[first].offset for first in self._firsts] if self._slots else [0]
        self._views: list[torch.Tensor] = []
        self._written: set[int] = set()
        self._arrived: set[int] = set()
        self._final_from = self._delivered_from = len(self._slots)
        self._factor = 1.0
        self._on_ready: Callable[[int], None] | None = None
        self._is_early = False

    def bind(self, flat: torch.Tensor, on_written: Callable[[], None]) -> None:
        """`on_written` is called after each write to the array, on the stream that autograd has chosen for that gradient."""
        self._on_written = on_written
        self._views = [slot.view(flat) for slot in self._slots]
        for index, slot in enumerate(self._slots):
            slot.tensor.grad = None
            slot.tensor.register_post_accumulate_grad_hook(partial(self._collect, index))

    def backward(self, loss: torch.Tensor, scale: float, first: bool, on_ready: Callable[[int], None] | None) -> None:
        """Adds the gradients of a micro-batch to the array, or with `first` overwrites it.

        The last micro-batch has `on_ready`, which is called with the offset of each bucket when that bucket is final.
        """
        if first:
            self._written.clear()
        self._arrived.clear()
        self._final_from = self._delivered_from = len(self._slots)
        self._factor, self._on_ready = 1 / scale, on_ready
        if not loss.requires_grad:
            raise UsageError("the loss does not depend on any trained parameter; check for detach(), no_grad() and --freeze")
        # The first bucket says which parameters were used, so it can be sent early only if all of them are.
        self._is_early = on_ready is not None and len(self._firsts) > 1 and self._reaches_all(loss)
        (loss if scale == 1 else loss * scale).backward()
        if on_ready is None:
            return
        for index, view in enumerate(self._views):
            if index not in self._written:
                view.zero_()
        self._final_from = 0
        self._deliver()

    def used(self) -> list[bool]:
        """Returns which parameters have a gradient in this step. It is valid once the first bucket is ready."""
        return [self._is_early or index in self._written for index in range(len(self._slots))]

    def _reaches_all(self, loss: torch.Tensor) -> bool:
        """Whether the backward pass will reach every parameter that has no gradient yet, and none of them twice."""
        missing = {id(slot.tensor) for index, slot in enumerate(self._slots) if index not in self._written}
        nodes, seen = [loss.grad_fn], {None}
        while nodes:
            node = nodes.pop()
            if node not in seen:
                # Reentrant checkpointing runs backward passes of its own, each of which may add to the same parameter.
                if type(node).__name__ == "CheckpointFunctionBackward":
                    return False
                seen.add(node)
                missing.discard(id(getattr(node, "variable", None)))
                nodes += [following for following, _ in node.next_functions]
        return not missing

    def _collect(self, index: int, parameter: torch.Tensor) -> None:
        gradient, parameter.grad = parameter.grad, None
        if gradient is None:
            return
        if index >= self._delivered_from:
            raise UsageError(f"'{self._slots[index].name}' got a second gradient after its bucket had been sent; pass --stages 1")
        view = self._views[index]
        if index in self._written:
            view.add_(gradient, alpha=self._factor)
        elif gradient.is_sparse or self._factor != 1:
            view.zero_().add_(gradient, alpha=self._factor)
        else:
            view.copy_(gradient)
        self._written.add(index)
        self._on_written()
        if self._is_early:
            self._arrived.add(index)
            # The first bucket is delivered only after the backward pass.
            while self._final_from > 1 and self._final_from - 1 in self._arrived:
                self._final_from -= 1
            self._deliver()

    def _deliver(self) -> None:
        for first in self._firsts:
            if self._on_ready is not None and self._final_from <= first < self._delivered_from:
                self._delivered_from = first
                self._on_ready(self._slots[first].offset)


@dataclass
class _Owner:
    """A module's attribute that holds a buffer or a frozen parameter."""

    name: str
    module: nn.Module
    key: str
    persistent: bool

    @property
    def tensor(self) -> torch.Tensor | None:
        return (self.module._parameters if self.key in self.module._parameters else self.module._buffers).get(self.key)

    def bind(self, view: torch.Tensor) -> None:
        # Unlike a view, `data` has a version counter of its own, so a change of one tensor does not invalidate the others.
        if self.key in self.module._parameters:
            self.module._parameters[self.key].data = view
        else:
            self.module._buffers[self.key] = view.data


class Buffers:
    """The buffers that all trainers share. They are the trainer's running statistics, so the changes of each step are averaged.

    Frozen parameters that the module changes itself, such as a moving average of the weights, are shared in the same way.
    The buffers of each type are views of one flat tensor, so that a step needs only a few copies however many there are.
    """

    def __init__(self, model: nn.Module, device: torch.device) -> None:
        owners: dict[int, list[_Owner]] = {}
        for prefix, module in model.named_modules():
            for key, tensor in module.named_buffers(recurse=False, remove_duplicate=False):
                owner = _Owner(f"{prefix}.{key}".lstrip("."), module, key, key not in module._non_persistent_buffers_set)
                owners.setdefault(id(tensor), []).append(owner)
        shared: list[tuple[torch.Tensor, list[_Owner]]] = []
        self._constants: list[tuple[_Owner, torch.Tensor, int]] = []
        for group in owners.values():
            tensor, persistent = group[0].tensor, any(owner.persistent for owner in group)
            assert tensor is not None
            is_shared = (persistent or tensor.numel() <= _MAX_SHARED_CACHE) and _fits_float32(tensor)
            tensor = tensor.to(device)
            for owner in group:
                owner.module._buffers[owner.key] = tensor
            if is_shared:
                shared.append((tensor, group))
            elif persistent:
                self._constants.append((group[0], tensor, tensor._version))
        self.slots: list[Slot] = []
        self._runs: list[tuple[slice, torch.Tensor]] = []
        self._bound: list[tuple[_Owner, torch.Tensor]] = []
        self._share(shared)

    @property
    def total(self) -> int:
        return total_of(self.slots)

    def add_parameters(self, model: nn.Module, names: list[str], device: torch.device) -> None:
        shared = []
        for name in names:
            parameter, (prefix, _, key) = model.get_parameter(name), name.rpartition(".")
            if not _fits_float32(parameter):
                raise UsageError(f"the module changes its frozen parameter '{name}', which the trainers can share only if it is float32")
            parameter.data = parameter.data.to(device)
            shared.append((parameter, [_Owner(name, model.get_submodule(prefix), key, True)]))
        self._share(shared)

    def _share(self, shared: list[tuple[torch.Tensor, list[_Owner]]]) -> None:
        for dtype in sorted({tensor.dtype for tensor, _ in shared}, key=str):
            run = [(tensor, group) for tensor, group in shared if tensor.dtype == dtype]
            flat = torch.cat([tensor.detach().flatten() for tensor, _ in run])
            self._runs.append((slice(self.total, self.total + len(flat)), flat))
            for (tensor, group), part in zip(run, flat.split([tensor.numel() for tensor, _ in run]), strict=True):
                self.slots.append(Slot(group[0].name, tensor, self.total, tensor.shape))
                tensor.data = view = part.view(tensor.shape)
                self._bound += [(owner, view) for owner in group]

    def load(self, values: torch.Tensor) -> None:
        for part, flat in self._runs:
            flat.copy_(values[part] if flat.is_floating_point() else values[part].round())

    def read(self, into: torch.Tensor) -> torch.Tensor:
        for part, flat in self._runs:
            into[part].copy_(flat)
        return into

    def check_bound(self) -> None:
        """Takes over the buffers that the module has replaced instead of changing them in place."""
        for entry in [(owner, view) for owner, view in self._bound if (t := owner.tensor) is None or t.data_ptr() != view.data_ptr()]:
            owner, view = entry
            tensor = owner.tensor
            if tensor is not None and tensor.shape == view.shape and (tensor.dtype == view.dtype or view.is_floating_point()):
                view.copy_(tensor.detach())
                owner.bind(view)
            elif owner.persistent:
                raise UsageError(f"the buffer '{owner.name}' changed its shape or type; if it is a cache, give it persistent=False")
            else:
                self._bound = [other for other in self._bound if other[0] is not owner]
        for owner, constant, version in self._constants:
            if constant._version != version or owner.tensor is not constant:
                raise UsageError(
                    f"the buffer '{owner.name}' changes, but the trainers cannot share it, because its initial values are not float32 "
                    f"numbers of at most {_MAX_SHARED_VALUE}; start it with such values, or give it persistent=False"
                )


def _fits_float32(tensor: torch.Tensor) -> bool:
    if tensor.is_complex() or tensor.layout != torch.strided or tensor.numel() == 0:
        return False
    values = tensor.detach().float()
    return bool((values.abs() <= _MAX_SHARED_VALUE).all()) and torch.equal(values.to(tensor.dtype), tensor)
