"""Adds up the micro-batches of a step. Model files, parts of models and scripts all use this."""

from dataclasses import dataclass
from itertools import pairwise

import torch

from ..compat.torch import add_all, flatten_all
from ..devices import transfers
from ..devices.mixed_array import MixedArray
from ..model.tensors import Slot, total_of

# The number of floats that `Totals` takes at the end of the `gradients` arena.
TAIL = 4


@dataclass
class Totals:
    """The numbers that the trainers sum along with their gradients."""

    loss_sum: float = 0
    # What the sums of the losses and of the gradients are divided by.
    weight: float = 0
    correct: float = 0
    samples: int = 0

    def add(self, loss_sum: float = 0, weight: float = 0, correct: float = 0, samples: int = 0) -> None:
        self.loss_sum += loss_sum
        self.weight += weight
        self.correct += correct
        self.samples += samples

    def write(self, arena: torch.Tensor) -> None:
        arena[-TAIL:] = torch.tensor((self.loss_sum, self.weight, self.correct, self.samples))

    @classmethod
    def read(cls, arena: torch.Tensor) -> Totals:
        loss_sum, weight, correct, samples = arena[-TAIL:].tolist()
        return cls(loss_sum, weight, correct, round(samples))


class StepSum:
    """A flat array with the layout of the `gradients` arena, on any device.

    The array holds the gradients, then the changes of the buffers, and then for each parameter the step's weight if it was used. It is
    never cleared: a parameter's first gradient overwrites its range.

    Attributes:
        values: The array.
        array: Its float32 values, which are all of them after `bind`.
        types: After `allocate`: the type of each parameter's sum, or None if it has no place.
    """

    def __init__(self, slots: list[Slot], buffer_floats: int) -> None:
        self.slots = slots
        self.indices = {slot.name: index for index, slot in enumerate(slots)}
        gradient_floats = total_of(slots)
        self.buffer_range = slice(gradient_floats, gradient_floats + buffer_floats)
        self.usage_range = slice(self.buffer_range.stop, self.buffer_range.stop + len(slots))
        self.unbind()
        self.begin()

    @property
    def floats(self) -> int:
        """The length of the array, without the totals."""
        return self.usage_range.stop

    def range_of(self, run: list[int]) -> slice:
        """Returns the place of some consecutive parameters in the array."""
        return slice(self.slots[run[0]].offset, self.slots[run[-1]].end)

    def statistics(self, place: slice) -> torch.Tensor:
        """Returns a range of what follows the gradients."""
        values = self.values.view(place)
        assert values is not None
        return values

    def unbind(self) -> None:
        """Lets go of the array, so that its memory can be freed."""
        self.array = torch.empty(0)
        self.values = MixedArray.of(self.array)
        self.views: list[torch.Tensor] = []
        self.types: list[torch.dtype | None] = []
        self._holes: set[int] = set()

    def bind(self, array: torch.Tensor) -> None:
        if array is not self.array:
            self.unbind()
            self.array = array
            self.values = MixedArray.of(array)
            self.views = [slot.view(array) for slot in self.slots]

    def allocate(self, types: list[torch.dtype | None], device: torch.device) -> None:
        """Makes a new array. A parameter without a type takes memory only if it gets a gradient, and no device group sums that."""
        self.unbind()
        ranges = [(slot.shape.numel(), dtype) for slot, dtype in zip(self.slots, types, strict=True)]
        self.values = MixedArray.zeros([*ranges, (self.floats - self.buffer_range.start, torch.float32)], device)
        self.array = self.values.pools[torch.float32]
        self.types = types
        self._holes = {index for index, dtype in enumerate(types) if dtype is None}
        nothing = self.array[:0]
        for index, slot in enumerate(self.slots):
            values = self.values.view(slice(slot.offset, slot.end))
            view = nothing if values is None else values
            self.views.append(view if index in self._holes else view.view(slot.shape))

    def without_place(self, indices: set[int]) -> set[int]:
        """Returns those of some parameters that `allocate` has left out."""
        return {index for index, dtype in enumerate(self.types) if dtype is None} & indices

    def begin(self) -> None:
        """Starts a new sum."""
        self.totals = Totals()
        # The indices of the parameters that have got a gradient. The optimizer leaves the others alone.
        self.used: set[int] = set()
        # Those of them whose gradients are not finite, if a script's loss scaler has to learn of that.
        self.overflowed: set[int] = set()
        self._written: set[int] = set()

    def add(self, index: int, gradient: torch.Tensor, factor: float = 1) -> None:
        """Adds a multiple of a parameter's gradient, which may be sparse, of another type and on another device."""
        if index in self._holes:
            self._holes.remove(index)
            self.views[index] = self.array.new_zeros(self.slots[index].shape)
            self.values.fill_hole(self.slots[index].offset, self.views[index].view(-1))
        view = self.views[index]
        gradient = gradient.detach().to(view.device)
        if index in self._written or gradient.layout != torch.strided:
            self.sum_of(index).add_(gradient, alpha=factor)
        elif factor == 1:
            view.copy_(gradient)
        elif gradient.dtype == view.dtype:
            torch.mul(gradient, factor, out=view)
        else:
            # The product could overflow in 16 bits.
            view.copy_(gradient).mul_(factor)
        self._written.add(index)
        self.used.add(index)

    def add_run(self, run: list[int], gradients: list[torch.Tensor], factor: float) -> None:
        """Like `add`, for one of the results of `runs_of`."""
        is_joinable = len(run) > 1 and gradients[0].device == self.array.device
        joined = self.values.view(self.range_of(run)) if is_joinable else None
        if joined is not None and self._written.isdisjoint(run):
            joined.copy_(flatten_all(gradients)).mul_(factor)
        elif joined is not None and self._written.issuperset(run):
            sums = add_all([self.views[index] for index in run], gradients, factor)
            joined.copy_(flatten_all(sums))
        else:
            for index, gradient in zip(run, gradients, strict=True):
                self.add(index, gradient, factor)
        self._written.update(run)
        self.used.update(run)

    def add_to_range(self, name: str, place: slice, values: torch.Tensor, factor: float = 1) -> None:
        """Adds a multiple of gradients that another stage has computed to a range of a parameter's flat sum."""
        index = self.indices[name]
        self.sum_of(index).view(-1)[place].add_(values.to(self.array.device), alpha=factor)
        self.used.add(index)

    def sum_of(self, index: int) -> torch.Tensor:
        """Returns a parameter's sum so far, which may be changed in place."""
        if index not in self._written:
            self._written.add(index)
            self.views[index].zero_()
        return self.views[index]

    def zero_unused(self) -> None:
        """Completes the gradients after the last micro-batch."""
        for index in set(range(len(self.slots))) - self._written - self._holes:
            self.sum_of(index)

    def write_usage(self, all_used: bool) -> None:
        """Records which parameters were used. It does not wait for the device."""
        usage = self.statistics(self.usage_range)
        if len(usage) > 0:
            usage.copy_(transfers.to_device(self.usage(all_used), usage.device))

    def usage(self, all_used: bool = False) -> torch.Tensor:
        """Returns the step's weight for each parameter that was used, infinity if it has overflowed, and 0 for the others."""
        weight = float(self.totals.weight)
        usage = [(all_used or index in self.used) * weight for index in range(len(self.slots))]
        for index in self.overflowed:
            usage[index] = torch.inf
        return torch.tensor(usage)


class Buckets:
    """Divides the parameters into ranges that can be sent as soon as the backward pass has finished them, which is from the last one on."""

    def __init__(self, slots: list[Slot], count: int, min_floats: int = 1) -> None:
        total = total_of(slots)
        count = min(count, max(1, total // min_floats))
        limits = [total * bucket / count for bucket in range(count)]
        firsts = {next((index for index, slot in enumerate(slots) if slot.offset >= limit), 0) for limit in limits}
        self._firsts = sorted(firsts, reverse=True)
        self._parameters = len(slots)
        # The offsets at which the buckets start, in the order in which they are finished. The last one is 0, even without parameters.
        self.starts = [slots[first].offset for first in self._firsts[:-1]] + [0]
        self.begin()

    def begin(self) -> None:
        """Starts a step."""
        # The parameters whose gradients each bucket waits for, and the number of buckets that have been returned.
        self._pending = [set(range(first, end)) for end, first in pairwise([self._parameters, *self._firsts])]
        self._finished = 0

    def is_finished(self, index: int) -> bool:
        """Whether the bucket of a parameter has been returned."""
        return self._finished > 0 and index >= self._firsts[self._finished - 1]

    def arrive(self, index: int) -> list[int]:
        """Notes a parameter's gradient, and returns the starts of the buckets that it finishes. The bucket at 0 is left to `rest`."""
        for pending in self._pending:
            pending.discard(index)
        before = self._finished
        while self._finished < len(self.starts) - 1 and not self._pending[self._finished]:
            self._finished += 1
        return self.starts[before : self._finished]

    def rest(self) -> list[int]:
        """Returns the starts of the remaining buckets, after the backward pass."""
        return self.starts[self._finished :]
