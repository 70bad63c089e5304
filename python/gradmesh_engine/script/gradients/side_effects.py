"""Shares what the inner loop changes besides the model's buffers: those of other attached modules, and embeddings with `max_norm`.

The changes travel with those of the model's buffers. The values are not in the `parameters` arena, which has zeros in their place.
"""

import contextlib
from collections.abc import Iterator
from typing import Any

import torch
from torch import nn
from torch.nn import functional

from ...errors import examples
from ...model.buffers import Owner, buffer_owners, is_shareable
from ...model.frozen import absolute_sum
from ...model.live_buffers import LiveBuffers, placeholder
from ...node.settings import Settings
from ..objects.attached import Attached

# A larger buffer is seldom more than a constant, and would add to the traffic of each step.
_MAX_VALUES = 2**16
_Embedding = nn.Embedding | nn.EmbeddingBag


class SideEffects:
    """Only allreduce with a whole model shares them. Other synchronous jobs have the same layout, so that a run can resume as one.

    Attributes:
        buffers: Those of the model, and the further ones.
        modules: The modules that hold them.
    """

    def __init__(self, attached: Attached, settings: Settings, device: torch.device) -> None:
        self._warn = attached.watch.warn
        has_places = not settings.volatile
        named = nn.ModuleDict({f"{type(module).__name__}:{index}": module for index, module in enumerate(attached.other_modules())})
        others = _other_buffers(named, attached.model) if has_places else []
        embeddings = _limited_embeddings(nn.ModuleList([attached.model, named])) if has_places else {}
        marks = [placeholder(name, torch.empty(layer.num_embeddings), device) for name, layer in embeddings.items()]
        if settings.split is not None or settings.has_local_steps:
            others, embeddings = [placeholder(owners[0].name, tensor, device) for tensor, owners in others], {}
        self.buffers = LiveBuffers(attached.model, device, others + marks)
        # The marks need no rule, because any sum above 0 means the same.
        self.buffers.statistics.update(owners[0].name for _, owners in marks)
        self.modules = nn.ModuleList([attached.model, *(owner.module for _, owners in others for owner in owners)])
        names = {owners[0].name for _, owners in others + marks}
        self._slots = [slot for slot in self.buffers.slots if slot.name in names]
        self._marks = {embeddings[slot.name]: slot for slot in self._slots if slot.name in embeddings}
        # The rows that this trainer has looked up in the current step.
        self._used = {layer: torch.zeros(slot.shape, device=device) for layer, slot in self._marks.items()}

    def stored_values(self) -> torch.Tensor:
        """Returns the buffers for the `parameters` arena."""
        values = self.buffers.read(torch.empty(self.buffers.total, device=self.buffers.device))
        for slot in self._slots:
            slot.view(values).zero_()
        return values

    def load_stored(self, values: torch.Tensor) -> None:
        if self._slots:
            values, present = values.to(self.buffers.device, copy=True), self.buffers.values()
            for slot in self._slots:
                slot.view(values).copy_(slot.view(present))
        self.buffers.load(values)

    def begin_step(self) -> None:
        for used in self._used.values():
            used.zero_()

    @contextlib.contextmanager
    def micro_batch(self, is_trial: bool) -> Iterator[None]:
        """Restores the rows that the script's code has shortened. Doing that twice can change their last bits, so only `apply` does."""
        originals = []

        def on_lookup(layer: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
            rows = (args[0] if args else kwargs["input"]).unique()
            originals.append((layer.weight.data, rows, layer.weight.data[rows]))
            if not is_trial:
                self._used[layer][rows.to(self.buffers.device)] = 1

        with contextlib.ExitStack() as hooks:
            for layer in self._used:
                hooks.enter_context(layer.register_forward_pre_hook(on_lookup, with_kwargs=True))
            yield
        for weight, rows, values in reversed(originals):
            weight[rows] = values

    @contextlib.contextmanager
    def divided_evaluation(self) -> Iterator[None]:
        """Encloses code between two steps whose effects the trainers do not share."""
        before, weights = self.buffers.values(), {layer: absolute_sum(layer.weight) for layer in self._marks}
        yield
        is_same = self.buffers.values().isclose(before, 0, 0, equal_nan=True).cpu()
        names = [slot.name for slot in self.buffers.slots if not slot.view(is_same).all()]
        cause = "but each trainer computes only some of its batches"
        if names:
            self._warn(f"the evaluation changes the buffer {examples(names)}, {cause}; call model.eval(), and change none in that mode")
        if any(absolute_sum(layer.weight) != total for layer, total in weights.items()):
            self._warn(f"the evaluation changes an embedding with max_norm, {cause}; evaluate in an ordinary loop on all trainers")

    def contribute(self, changes: torch.Tensor) -> None:
        """Marks this trainer's rows among its changes of the buffers."""
        for layer, slot in self._marks.items():
            slot.view(changes).copy_(self._used[layer])

    def apply(self, changes: torch.Tensor) -> None:
        """Shortens the rows that any trainer has marked."""
        for layer, slot in self._marks.items():
            rows = slot.view(changes).nonzero().to(layer.weight.device)
            functional.embedding(rows, layer.weight.data, max_norm=layer.max_norm, norm_type=layer.norm_type)
            slot.tensor.zero_()


def _other_buffers(named: nn.Module, model: nn.Module) -> list[tuple[torch.Tensor, list[Owner]]]:
    known = set(map(id, model.buffers()))
    found = [(tensor, owners) for tensor, owners in buffer_owners(named) if id(tensor) not in known and owners[0].persistent]
    ordinary = [(tensor, owners) for tensor, owners in found if type(tensor) is torch.Tensor and not tensor.is_meta]
    return [(tensor, owners) for tensor, owners in ordinary if tensor.numel() <= _MAX_VALUES and is_shareable(tensor, owners)]


def _limited_embeddings(model: nn.Module) -> dict[str, _Embedding]:
    """A subclass with its own `forward` may look up other rows than it is given."""
    stock = (nn.Embedding.forward, nn.EmbeddingBag.forward)
    layers = {name: layer for name, layer in model.named_modules() if isinstance(layer, _Embedding) and type(layer).forward in stock}
    return {f"{name}:rows": layer for name, layer in layers.items() if layer.max_norm is not None}
