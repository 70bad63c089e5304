"""Shares the buffers of a module, such as the running statistics of batch normalization, through a flat float32 array."""

import contextlib
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

import torch
from torch import nn

from ..compat.torch import is_persistent, own_buffers, own_parameters, version_of
from ..errors import UsageError
from .tensors import Slot, total_of

# float32 holds every integer up to this value, and sums of such values cannot overflow.
_MAX_SHARED_VALUE = 2**24
# A larger buffer that is not persistent is a mask or a table, which each trainer computes for itself.
_MAX_SHARED_CACHE = 2**16


@dataclass
class Owner:
    """A module's attribute that holds a buffer or a frozen parameter."""

    name: str
    module: nn.Module
    key: str
    persistent: bool

    @property
    def tensor(self) -> torch.Tensor | None:
        buffer = own_buffers(self.module).get(self.key)
        return own_parameters(self.module).get(self.key) if buffer is None else buffer

    def bind(self, view: torch.Tensor) -> None:
        # Unlike a view, `data` has a version counter of its own, so a change of one tensor does not invalidate the others.
        parameter = own_parameters(self.module).get(self.key)
        if parameter is None:
            own_buffers(self.module)[self.key] = view.data
        else:
            parameter.data = view


def buffer_owners(model: nn.Module) -> list[tuple[torch.Tensor, list[Owner]]]:
    """Returns each buffer with the attributes that hold it."""
    found: dict[int, tuple[torch.Tensor, list[Owner]]] = {}
    for prefix, module in model.named_modules():
        for key, tensor in module.named_buffers(recurse=False, remove_duplicate=False):
            _, owners = found.setdefault(id(tensor), (tensor, []))
            owners.append(Owner(f"{prefix}.{key}".lstrip("."), module, key, is_persistent(module, key)))
    return list(found.values())


def is_shareable(tensor: torch.Tensor, owners: list[Owner]) -> bool:
    return (any(owner.persistent for owner in owners) or tensor.numel() <= _MAX_SHARED_CACHE) and _fits_float32(tensor)


class Buffers:
    """The buffers that all trainers share. They are the trainer's running statistics, so the changes of each step are averaged.

    Frozen parameters that the module changes itself, such as a moving average of the weights, are shared in the same way.
    The buffers of each type are views of one flat tensor, so that a step needs only a few copies however many there are.
    """

    def __init__(self, model: nn.Module, device: torch.device) -> None:
        shared: list[tuple[torch.Tensor, list[Owner]]] = []
        self._constants: list[tuple[Owner, torch.Tensor, int]] = []
        for tensor, group in buffer_owners(model):
            is_shared = is_shareable(tensor, group)
            tensor = tensor.to(device)
            for owner in group:
                own_buffers(owner.module)[owner.key] = tensor
            if is_shared:
                shared.append((tensor, group))
            elif any(owner.persistent for owner in group):
                self._constants.append((group[0], tensor, version_of(tensor)))
        self.slots: list[Slot] = []
        self._runs: list[tuple[slice, torch.Tensor]] = []
        self._bound: list[tuple[Owner, torch.Tensor]] = []
        self._share(shared)

    @property
    def total(self) -> int:
        return total_of(self.slots)

    def add_parameters(self, model: nn.Module, names: list[str], device: torch.device) -> None:
        shared: list[tuple[torch.Tensor, list[Owner]]] = []
        for name in names:
            parameter, (prefix, _, key) = model.get_parameter(name), name.rpartition(".")
            if not _fits_float32(parameter):
                raise UsageError(f"the module changes its frozen parameter '{name}', which the trainers can share only if it is float32")
            parameter.data = parameter.data.to(device)
            shared.append((parameter, [Owner(name, model.get_submodule(prefix), key, True)]))
        self._share(shared)

    def _share(self, shared: list[tuple[torch.Tensor, list[Owner]]]) -> None:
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
        for owner, view in self._bound:
            tensor = owner.tensor
            if tensor is not None and tensor.data_ptr() == view.data_ptr():
                continue
            if tensor is not None and tensor.shape == view.shape and (tensor.dtype == view.dtype or view.is_floating_point()):
                view.copy_(tensor.detach())
                owner.bind(view)
            elif owner.persistent:
                raise UsageError(f"the buffer '{owner.name}' changed its shape or type; if it is a cache, give it persistent=False")
            else:
                self._bound = [other for other in self._bound if other[0] is not owner]
        for owner, constant, version in self._constants:
            if version_of(constant) != version or owner.tensor is not constant:
                raise UsageError(
                    f"the buffer '{owner.name}' changes, but the trainers cannot share it, because its initial values are not float32 "
                    f"numbers of at most {_MAX_SHARED_VALUE}; start it with such values, or give it persistent=False"
                )


def _fits_float32(tensor: torch.Tensor) -> bool:
    if tensor.is_complex() or tensor.layout != torch.strided or tensor.numel() == 0:
        return False
    values = tensor.detach().float()
    return bool((values.abs() <= _MAX_SHARED_VALUE).all()) and torch.equal(values.to(tensor.dtype), tensor)


@contextlib.contextmanager
def preserving_buffers(model: nn.Module) -> Iterator[None]:
    """Undoes what the block does to a model's buffers, except to the masks and tables that each trainer computes for itself."""
    places = []
    for module in model.modules():
        for key, buffer in module.named_buffers(recurse=False, remove_duplicate=False):
            if buffer.layout == torch.strided and (is_persistent(module, key) or buffer.numel() <= _MAX_SHARED_CACHE):
                places.append((module, key, buffer, buffer.clone()))
    try:
        yield
    finally:
        for module, key, buffer, values in places:
            current = own_buffers(module).get(key)
            # A cache that has grown stays, because the module may have noted its size elsewhere.
            if current is not None and current.shape == values.shape == buffer.shape:
                own_buffers(module)[key] = buffer
                buffer.data.copy_(values)


@contextlib.contextmanager
def restoring_values(model: nn.Module, names: Iterable[str]) -> Iterator[None]:
    """Gives some buffers their values again after the block, whatever their size, unless their shape has changed."""
    before = {name: model.get_buffer(name).clone() for name in names}
    yield
    for name, values in before.items():
        buffer = model.get_buffer(name)
        if buffer is not None and buffer.shape == values.shape:
            buffer.data.copy_(values)
