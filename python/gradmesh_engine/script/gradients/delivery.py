"""Hands a script's gradients to its trainer in buckets, as the backward pass finishes them. See docs/internals/allreduce.md."""

import contextlib
from collections.abc import Callable, Iterable, Iterator
from functools import partial

import torch

from ...compat.torch import add_all, flatten_all, intercepting_backward, unflatten_all
from ...devices.transfers import has_streams
from ...model.tensors import Slot
from ...node.channel import Channel
from ...node.protocol import BucketLimits
from ...node.replies import DeliveredGradient, GradientForm, GradientType
from ...step.reducer import Reducer
from ...step.runs import runs_of
from ...waits import script_clock
from .overlap import Overlap
from .sum_types import sum_type_of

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
        self._usual_passes = [1] * len(self._slots)
        self._sizes = [slot.shape.numel() for slot in self._slots]
        self.overlap = Overlap(self._slots, self._transfers)
        self._limits: BucketLimits | None = None
        self._targets: list[torch.Tensor] = []
        self.release()

    def bind(self, arena: torch.Tensor) -> None:
        self._targets = [slot.view(arena) for slot in self._slots]

    def release(self) -> None:
        """Frees the step's gradients."""
        # The weighted sums of the earlier micro-batches, and the gradients of the last one with their weight.
        self._earlier: dict[int, torch.Tensor] = {}
        self._last: dict[int, torch.Tensor] = {}
        self._weight = 0.0
        self._is_last = self._is_withdrawn = False
        self._passes = [0] * len(self._slots)
        self.overlap.release()
        # The parameters whose gradients wait for their bucket to fill, and the streams that compute them.
        self._bucket: list[int] = []
        self._bucket_floats = 0
        self._streams: set[torch.cuda.Stream] = set()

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
        self.merge_terms()
        while self._last:
            index, gradient = self._last.popitem()
            self._earlier[index] = _weighted_sum(None, gradient, self._weight, out=None).cpu()
        return {index: self._earlier.pop(index).cpu() for index in list(self._earlier)}

    def merge_terms(self) -> None:
        """Leaves one tensor for each parameter of a finished pass."""
        self.overlap.release()
        for index in self._earlier.keys() & self._last.keys():
            self._accumulate([index], [self._last.pop(index)])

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
        floats = sum([size for slot, size in zip(self._slots, self._sizes, strict=True) if slot.tensor.requires_grad])
        full_bucket = max(floats / self._limits["count"], self._limits["minFloats"])
        with self._transfers.overlapping(), contextlib.ExitStack() as listening:
            if self.overlap.is_allowed and full_bucket < floats:
                listening.enter_context(self._reducer.hooks.calling(partial(self._on_gradient, weight, full_bucket)))
                if has_streams(self._transfers.device):
                    listening.enter_context(intercepting_backward(self._run_backward))
            else:
                self._reducer.hooks.remove()
            yield

    def _run_backward(self, _losses: object, run: Callable[[], None]) -> None:
        """The downloads read the script's gradients, which it may change once the pass has returned."""
        run()
        self._transfers.order_after_downloads()

    def take_gradients(self, weight: float) -> None:
        """Takes the parameters' gradients after a micro-batch."""
        if self._is_last:
            self._check_sent(weight)
        self._weight = weight
        gradients = self._reducer.pop_gradients(weight)
        self._reducer.sum.used.update(gradients)
        if self._is_last:
            self._last |= gradients
            return
        for run in self._runs(gradients):
            self._accumulate(run, [gradients.pop(index) for index in run])

    def _runs(self, gradients: dict[int, torch.Tensor]) -> Iterator[list[int]]:
        """In a run of several gradients, either none has an earlier sum, or all have a dense one on their device."""
        for run in runs_of(gradients):
            device = gradients[run[0]].device
            earlier = [self._earlier[index] for index in run if index in self._earlier]
            fitting = [total for total in earlier if total.layout is torch.strided and total.device == device]
            if not earlier or len(fitting) == len(run):
                yield run
            else:
                yield from ([index] for index in run)

    def _accumulate(self, run: list[int], gradients: list[torch.Tensor]) -> None:
        if len(run) == 1:
            earlier = self._earlier_beside(run[0], gradients[0])
            sums = [_weighted_sum(earlier, gradients[0], self._weight, out=earlier)]
        elif run[0] in self._earlier:
            sums = self._added_to_earlier(run, gradients)
        else:
            sums = unflatten_all(_weighted_sum(None, flatten_all(gradients), self._weight, out=None), gradients)
        self._earlier.update(zip(run, sums, strict=True))

    def _added_to_earlier(self, run: list[int], gradients: list[torch.Tensor]) -> list[torch.Tensor]:
        """Each tensor is added by itself. A CPU may round the end of an array differently, and no bit may depend on the buckets."""
        return add_all([self._earlier[index] for index in run], gradients, self._weight)

    def finish_step(self, buffer_changes: torch.Tensor) -> None:
        """Delivers the statistics and the remaining gradients."""
        with self._transfers.overlapping():
            self._reducer.write_statistics(buffer_changes)
            self._deliver_remaining()

    def _deliver_remaining(self) -> None:
        if self._is_withdrawn:
            self._notify("withdraw", {})
            return
        remaining = self._reducer.sum.used - self.overlap.sent
        last = {index: self._last[index] for index in remaining & self._last.keys()}
        delivered = [self._write_sum(index, self._earlier[index]) for index in remaining - last.keys()]
        for run in self._runs(last):
            delivered += self._write_run(run, [last[index] for index in run])
        self._announce(delivered)

    def repeat(self) -> None:
        """Delivers all gradients of the step again, because this trainer or another has withdrawn some."""
        self.overlap.release()
        self._is_withdrawn = False
        with self._transfers.overlapping():
            self._deliver_remaining()

    def _on_gradient(self, weight: Callable[[], float], full_bucket: float, index: int) -> None:
        self._passes[index] += 1
        if self._passes[index] != self._usual_passes[index]:
            return
        parameter = self._slots[index].tensor
        if parameter.is_cuda:
            self._streams.add(torch.cuda.current_stream(parameter.device))
        self._bucket.append(index)
        self._bucket_floats += self._sizes[index]
        if self._bucket_floats < full_bucket:
            return
        bucket, self._bucket, self._bucket_floats = self._bucket, [], 0
        if self.overlap.may_send(weight):
            self._weight = self.overlap.weight
            with script_clock.counting(0):
                self._send_early(bucket)

    def _send_early(self, bucket: list[int]) -> None:
        for stream in list(self._streams):
            current = torch.cuda.current_stream(stream.device)
            if stream != current:
                current.wait_stream(stream)
        present = {index: self._slots[index].tensor.grad for index in bucket}
        # Counting the rows of a sparse gradient would make the backward pass wait for the device.
        dense = {index: gradient for index, gradient in present.items() if gradient is not None and gradient.layout is torch.strided}
        delivered = []
        for run in self._runs(dense):
            gradients = [dense[index] for index in run]
            self.overlap.add(run, gradients)
            delivered += self._write_run(run, gradients)
        self._announce(delivered)

    def _check_sent(self, weight: float) -> None:
        """Withdraws the gradients if one has changed since it was sent, and avoids that in later steps."""
        repeated = [index for index, passes in enumerate(self._passes) if passes > self._usual_passes[index]]
        sent = self.overlap.sent
        if sent and not (sent.isdisjoint(repeated) and self.overlap.confirm(weight)):
            self._is_withdrawn = True
        for index in repeated:
            self._usual_passes[index] = self._passes[index]

    def _write_run(self, run: list[int], gradients: list[torch.Tensor]) -> list[DeliveredGradient]:
        """Writes the step's sums for some gradients of the last micro-batch."""
        first, is_cpu = run[0], gradients[0].is_cpu
        if len(run) == 1 and not is_cpu and not gradients[0].is_sparse:
            self._write_in_chunks(first, gradients[0])
            return self._entries(run)
        if len(run) == 1:
            earlier = self._earlier_beside(first, gradients[0])
            total = _weighted_sum(earlier, gradients[0], self._weight, out=self._targets[first] if is_cpu else None)
            return [self._write_sum(first, total)]
        target = self._reducer.arena[self._reducer.sum.range_of(run)]
        if first in self._earlier:
            total = flatten_all(self._added_to_earlier(run, gradients))
        else:
            total = _weighted_sum(None, flatten_all(gradients), self._weight, out=target if is_cpu else None)
        if total is not target:
            self._transfers.download_temporary(target, total)
        return self._entries(run)

    def _write_in_chunks(self, index: int, gradient: torch.Tensor) -> None:
        """The device may already hold two terms of each gradient, and have no room for their sum."""
        terms = [gradient.detach()]
        if index in self._earlier:
            terms.append(self._earlier[index].to_dense())

        def total(last: torch.Tensor, earlier: torch.Tensor | None = None) -> torch.Tensor:
            return _weighted_sum(None if earlier is None else earlier.to(last.device), last, self._weight, out=None)

        self._transfers.download_computed(self._targets[index], terms, total)

    def _write_sum(self, index: int, total: torch.Tensor) -> DeliveredGradient:
        target = self._targets[index]
        (delivered,) = self._entries([index])
        rows = _write_rows(total, target)
        if rows is not None:
            delivered["rows"] = rows
        elif total is not target:
            self._transfers.download_temporary(target, total.to_dense() if total.is_sparse else total)
        return delivered

    def _entries(self, indices: Iterable[int]) -> list[DeliveredGradient]:
        return [{"index": index, "type": _TYPES.get(self._slots[index].tensor.dtype, "float32")} for index in indices]

    def _announce(self, bucket: list[DeliveredGradient]) -> None:
        if bucket:
            self._transfers.after_downloads(partial(self._notify, "deliver", bucket))

    def _notify(self, method: str, argument: object) -> None:
        assert self._channel is not None
        self._channel.notify(method, argument)


def _weighted_sum(earlier: torch.Tensor | None, gradient: torch.Tensor, weight: float, out: torch.Tensor | None) -> torch.Tensor:
    """Returns `earlier + weight * gradient`. It is sparse if both terms are. With dense terms, it is `out` if that is given."""
    if gradient.requires_grad:
        gradient = gradient.detach()
    if gradient.is_sparse:
        term = gradient.float() * weight
        return term if earlier is None else earlier + term
    if earlier is not None and earlier.is_sparse:
        earlier = out = earlier.to_dense()
    if out is None:
        out = torch.empty(gradient.shape, dtype=sum_type_of(gradient), device=gradient.device)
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
