"""Hands a script's gradients to its trainer one by one, as the backward pass finishes them. See docs/internals/allreduce.md."""

import contextlib
import math
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial

import torch

from ..errors import logger
from ..model.tensors import Slot
from ..node.channel import Channel
from ..node.protocol import BucketLimits
from ..node.replies import DeliveredGradient, GradientForm, GradientType
from ..step.reducer import Reducer
from .overlap import NO_OVERLAP_MESSAGE, SentGradient, have_changed

# The trainers have 29 bits for the number of a sparse gradient's rows.
_MAX_ROWS = 2**28
_TYPES: dict[torch.dtype, GradientType] = {torch.bfloat16: "bfloat16", torch.float16: "float16"}


def gradient_forms(model: torch.nn.Module, slots: list[Slot]) -> list[GradientForm]:
    """Describes the gradients for the exchange between device groups, which gets them as one dense array."""
    tables = [module for module in model.modules() if isinstance(module, torch.nn.Embedding | torch.nn.EmbeddingBag)]
    sparse = {id(table.weight) for table in tables if table.sparse}
    return [GradientForm(type=_TYPES.get(slot.tensor.dtype, "float32"), mayBeSparse=id(slot.tensor) in sparse) for slot in slots]


class Delivery:
    """Writes to the `gradients` arena only the gradients that exist, and of a sparse one only its rows.

    The trainers sum in that arena while any of their scripts may still change a gradient. Each therefore keeps the terms of its own
    gradients until the update, so that it can deliver them again.
    """

    def __init__(self, reducer: Reducer, channel: Channel | None) -> None:
        self._reducer, self._channel = reducer, channel
        self._slots, self._transfers = reducer.sum.slots, reducer.transfers
        # The most backward passes that have reached each parameter in a last micro-batch. Its gradient is not sent before that many.
        self._usual_passes: Counter[int] = Counter()
        self._may_overlap = True
        self._limits: BucketLimits | None = None
        self._targets: list[torch.Tensor] = []
        self.release()

    def bind(self, arena: torch.Tensor) -> None:
        self._targets = [slot.view(arena) for slot in self._slots]

    def release(self) -> None:
        """Frees the step's gradients."""
        # The weighted sums of the earlier micro-batches in float32, and the gradients of the last one with their weight.
        self._earlier: dict[int, torch.Tensor] = {}
        self._last: dict[int, torch.Tensor] = {}
        self._weight = 0.0
        self._is_last = self._is_withdrawn = False
        self._passes: Counter[int] = Counter()
        self._sent: dict[int, SentGradient] = {}
        # The gradients that have been written, but not announced.
        self._bucket: list[DeliveredGradient] = []
        self._bucket_floats = 0

    @property
    def is_active(self) -> bool:
        """Whether the trainer wants the current step's gradients in this way."""
        return self._limits is not None

    def begin_step(self, limits: BucketLimits | None) -> None:
        self.release()
        self._limits = limits
        if self.is_active:
            self._transfers.pin(self._reducer.arena)

    def terms(self) -> list[tuple[int, torch.Tensor]]:
        """Returns what this trainer's gradients consist of, with the indices of their parameters."""
        return [*self._earlier.items(), *self._last.items()]

    def take_sums(self) -> dict[int, torch.Tensor]:
        """Returns the weighted gradients of a finished pass. They move to the host, so that another pass fits the device."""
        sums, self._sent = self._earlier, {}
        while self._last:
            index, gradient = self._last.popitem()
            sums[index] = _weighted_sum(self._earlier_beside(index, gradient), gradient, self._weight, out=None).cpu()
        return sums

    def start_from(self, sums: dict[int, torch.Tensor]) -> None:
        """Counts the result of `take_sums` as earlier micro-batches of the step that has just begun."""
        self._earlier = sums
        self._reducer.sum.used.update(sums)

    def _earlier_beside(self, index: int, gradient: torch.Tensor) -> torch.Tensor | None:
        earlier = self._earlier.get(index)
        return None if earlier is None else earlier.to(gradient.device)

    @contextlib.contextmanager
    def last_micro_batch(self, weight: Callable[[], float]) -> Iterator[None]:
        """Encloses the script's code for the step's last micro-batch."""
        assert self._limits is not None
        self._is_last = True
        trained = {index: slot.tensor for index, slot in enumerate(self._slots) if slot.tensor.requires_grad}
        floats = sum(parameter.numel() for parameter in trained.values())
        full_bucket = max(floats / self._limits["count"], self._limits["minFloats"])
        with self._transfers.overlapping(), contextlib.ExitStack() as hooks:
            if self._may_overlap and full_bucket < floats:
                for index, parameter in trained.items():
                    hook = partial(self._on_gradient, index, weight, full_bucket)
                    hooks.enter_context(parameter.register_post_accumulate_grad_hook(hook))
            yield

    def take_gradients(self, weight: float) -> None:
        """Takes the parameters' gradients after a micro-batch."""
        if self._is_last:
            self._check_sent(weight)
        self._weight = weight
        for index, slot in enumerate(self._slots):
            gradient, slot.tensor.grad = slot.tensor.grad, None
            # A micro-batch without labels may have gradients of NaN.
            if gradient is None or weight == 0:
                continue
            self._reducer.sum.used.add(index)
            if self._is_last:
                self._last[index] = gradient
            else:
                earlier = self._earlier_beside(index, gradient)
                self._earlier[index] = _weighted_sum(earlier, gradient, weight, out=earlier)

    def finish_step(self) -> None:
        """Delivers the remaining gradients, unless all have to be delivered again."""
        if self._is_withdrawn:
            self._notify("withdraw", {})
            return
        with self._transfers.overlapping():
            for index in self._reducer.sum.used - self._sent.keys():
                self._write(index, self._last.get(index))
            self._announce()

    def repeat(self) -> None:
        """Delivers all gradients of the step again, because this trainer or another has withdrawn some."""
        self._sent, self._bucket = {}, []
        self._is_withdrawn = False
        self.finish_step()

    def _on_gradient(self, index: int, weight: Callable[[], float], full_bucket: float, parameter: torch.Tensor) -> None:
        self._passes[index] += 1
        gradient = parameter.grad
        if not self._sent:
            self._weight = weight()
        is_due = self._passes[index] == max(1, self._usual_passes[index]) and 0 < self._weight < math.inf
        # Counting the rows of a sparse gradient would make the backward pass wait for the device.
        if not is_due or gradient is None or gradient.layout != torch.strided:
            return
        self._sent[index] = SentGradient(parameter, gradient, self._transfers.device)
        self._write(index, gradient)
        if self._bucket_floats >= full_bucket:
            self._announce()

    def _check_sent(self, weight: float) -> None:
        """Withdraws the gradients if one has changed since it was sent, and avoids that in later steps."""
        if any(self._passes[index] > max(1, self._usual_passes[index]) for index in self._sent):
            self._is_withdrawn = True
        elif self._sent and (weight != self._weight or have_changed(self._sent.values())):
            self._is_withdrawn = True
            self._may_overlap = False
            logger.info(NO_OVERLAP_MESSAGE)
        self._usual_passes |= self._passes

    def _write(self, index: int, last: torch.Tensor | None) -> None:
        slot = self._slots[index]
        target = self._targets[index]
        if last is None:
            total = self._earlier[index]
        else:
            total = _weighted_sum(self._earlier_beside(index, last), last, self._weight, out=target if last.is_cpu else None)
        delivered = DeliveredGradient(index=index, type=_TYPES.get(slot.tensor.dtype, "float32"))
        rows = _write_rows(total, target)
        if rows is not None:
            delivered["rows"] = rows
        elif total is not target:
            self._transfers.download_temporary(target, total.to_dense() if total.is_sparse else total)
        self._bucket.append(delivered)
        self._bucket_floats += target.numel()

    def _announce(self) -> None:
        bucket, self._bucket, self._bucket_floats = self._bucket, [], 0
        if bucket:
            self._transfers.after_downloads(partial(self._notify, "deliver", bucket))

    def _notify(self, method: str, argument: object) -> None:
        assert self._channel is not None
        self._channel.notify(method, argument)


def _weighted_sum(earlier: torch.Tensor | None, gradient: torch.Tensor, weight: float, out: torch.Tensor | None) -> torch.Tensor:
    """Returns `earlier + weight * gradient` in float32. It is sparse if both terms are. With dense terms, it is `out` if that is given."""
    if gradient.requires_grad:
        gradient = gradient.detach()
    if gradient.is_sparse:
        term = gradient.float() * weight
        return term if earlier is None else earlier + term
    if earlier is not None and earlier.is_sparse:
        earlier = out = earlier.to_dense()
    if out is None:
        out = torch.empty(gradient.shape, dtype=torch.float32, device=gradient.device)
    if earlier is not None:
        return torch.add(earlier, gradient, alpha=weight, out=out)
    if gradient.dtype == out.dtype:
        return torch.mul(gradient, weight, out=out)
    # The product could overflow in 16 bits.
    return out.copy_(gradient).mul_(weight)


def _write_rows(gradient: torch.Tensor, target: torch.Tensor) -> int | None:
    """Writes the indices of a sparse gradient's rows and then their values, and returns their number. It is None if they do not fit."""
    if not gradient.is_sparse or gradient.sparse_dim() != 1:
        return None
    gradient = gradient.coalesce()
    indices, values = gradient.indices()[0], gradient.values().flatten()
    rows = len(indices)
    if rows + len(values) >= target.numel() or rows > _MAX_ROWS:
        return None
    flat = target.view(-1)
    flat[:rows].view(torch.int32).copy_(indices)
    flat[rows : rows + len(values)].copy_(values)
    return rows
