"""Connects a module's parameters with the flat float32 arrays that a trainer works on."""

from dataclasses import dataclass
from typing import BinaryIO

import torch
from torch import nn

from ..errors import UsageError
from ..node.channel import bytes_of
from ..node.protocol import TensorEntry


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


def describe_layout(slots: list[Slot]) -> list[TensorEntry]:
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
