"""Computes one part of a call, in the script's process or on a trainer, and leaves no trace of it but its autograd graph."""

import contextlib
import contextvars
import traceback
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn

from ...compat.torch import BatchNorm, without_compiling
from ...compat.torch_calls import plain_call
from ..copies.modes import Modes
from ..copies.pickling import Arguments, plain
from ..copies.snapshot import Snapshot, keeping_memory, refuse_change
from ..doubts import Doubt
from .effects import Generators, forbidding_effects, seed_noise
from .rows import Layout, flatten_output
from .trace import Trace

# The trace of the running part. A trainer's patches of tensors report to it.
active_traces: list[Trace] = []


@dataclass
class Part:
    """What a part has computed."""

    output: Any
    tensors: list[torch.Tensor]
    # The description of the output without its tensors.
    form: list[Any]
    signature: str
    numbers: list[float]
    denominators: list[float]
    # The running statistics of batch normalization as this part would leave them.
    statistics: list[torch.Tensor]
    trace: Trace


@dataclass
class Subject:
    """A module with all that its calls depend on."""

    module: nn.Module
    state: Snapshot
    device: torch.device
    modes: Modes
    # The state of the generator of single random numbers.
    shared_noise: torch.Tensor
    is_trainer: bool

    def batch_norms(self) -> list[BatchNorm]:
        """Returns the layers that normalize with the statistics of their batch."""
        layers = (layer for layer in (self.module, *self.state.modules) if isinstance(layer, BatchNorm))
        return [layer for layer in layers if layer.training or layer.running_mean is None]

    def own_objects(self) -> dict[int, Any]:
        """Returns the objects that an output may refer to, by id."""
        return {**self.state.objects, id(self.module): self.module}

    def statistics(self) -> list[torch.Tensor]:
        return [buffer for layer in self.batch_norms() for buffer in layer.buffers(recurse=False)]

    def compute(
        self,
        arguments: Arguments,
        inputs: Sequence[torch.Tensor],
        rows: int,
        layout: Layout | None = None,
        before_first_use: Callable[[torch.Tensor], None] | None = None,
    ) -> Part:
        """Raises `Doubt` if the call changes anything. With a `layout`, the trace has the steps for a trial."""
        values = args, kwargs = arguments.with_tensors(inputs)
        # An enclosing call may collect values through a context variable, as transformers does with hidden states.
        collectors = [value for value in contextvars.copy_context().values() if type(value) in (dict, list)]
        given = Snapshot((values, collectors), "the arguments", limits_arrays=False).record()
        statistics = self.statistics()
        with_rows = None if layout is None else [tensor for tensor, dim in zip(inputs, layout, strict=True) if dim is not None]
        trace = Trace([*self.state.tensors, *inputs], statistics, self.shared_noise, with_rows)
        trace.before_first_use = before_first_use
        for buffer in statistics if before_first_use is not None else ():
            before_first_use(buffer)  # type: ignore[misc]
        before = [buffer.detach().clone() for buffer in statistics]
        try:
            with self.guarding(inputs), without_compiling(), self.modes.applied(self.device), _activating(trace):
                output = _call(self.module, args, kwargs)
            after = [buffer.detach().clone() for buffer in statistics]
        finally:
            _overwrite(statistics, before)
            is_changed = given.find_change() is not None
            if is_changed:
                given.restore()
        if is_changed:
            refuse_change("its arguments or a context variable")
        tensors, form = flatten_output(output, self.state.seen)
        # Code such as `squeeze()` treats a single row differently.
        signature = trace.signature(form if rows > 1 else ["one row", form])
        return Part(output, tensors, form, signature, trace.numbers, [float(value) for value in trace.denominators], after, trace)

    @contextlib.contextmanager
    def repeating(self, arguments: Arguments, inputs: Sequence[torch.Tensor], seed: int, weights: dict[int, torch.Tensor]) -> Iterator[Any]:
        """Computes a trainer's part again in the script's process, and yields its tensors. Its backward pass belongs inside the block.

        The forward pass sees the attributes that the module had at the call, and the backward pass the present ones. Both see `weights`
        in place of the tensors with those ids.
        """
        generators, present = Generators(self.device), Snapshot(self.module, "self").record()
        with contextlib.ExitStack() as undo:
            undo.enter_context(self.state.as_recorded(weights))
            undo.enter_context(without_compiling())
            statistics = self.statistics()
            undo.callback(_overwrite, statistics, [buffer.detach().clone() for buffer in statistics])
            undo.callback(generators.restore)
            args, kwargs = arguments.with_tensors(inputs)
            seed_noise(seed, self.device)
            with self.modes.applied(self.device), _activating(Trace([], [], self.shared_noise)):
                output = _call(self.module, args, kwargs)
            undo.enter_context(present.as_recorded(weights))
            yield [plain(tensor) for tensor in flatten_output(output, self.state.seen)[0]]

    @contextlib.contextmanager
    def guarding(self, inputs: Sequence[torch.Tensor] = ()) -> Iterator[None]:
        """Raises `Doubt` if the block has an effect, which it prevents or undoes."""
        generators = Generators(self.device) if self.is_trainer else None
        changed = None
        with forbidding_effects(self.is_trainer), keeping_memory([*self.state.tensors, *map(plain, inputs)]):
            try:
                with self.state.without_resources():
                    yield
            finally:
                changed = self.state.find_change()
                if changed is not None:
                    self.state.restore()
        if changed is not None:
            refuse_change(changed)
        # In the script's process, another thread may draw at any time.
        if generators is not None and generators.has_python_drawn():
            raise Doubt("its forward draws from the generator of Python or NumPy; use that of PyTorch")

    def update_statistics(self, parts: Sequence[Sequence[torch.Tensor]], sizes: Sequence[int]) -> None:
        """Averages the running statistics of all parts by their rows."""
        buffers = self.statistics()
        means = [
            sum((value * (size / sum(sizes)) for value, size in zip(values, sizes, strict=True)), torch.zeros_like(buffer))
            if buffer.is_floating_point()
            else values[0]
            for buffer, *values in zip(buffers, *parts, strict=True)
        ]
        _overwrite(buffers, means)


def _call(module: nn.Module, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
    """Calls the module, and drops the variables of the frames that an exception has ended.

    `checkpoint()` keeps its hooks for saved tensors in a generator among those. They would otherwise stay active in later calls.
    """
    try:
        return plain_call(module, *args, **kwargs)
    except BaseException as error:
        traceback.clear_frames(error.__traceback__)
        raise


def _overwrite(buffers: Sequence[torch.Tensor], values: Sequence[torch.Tensor]) -> None:
    """Autograd has saved the buffers, so their versions must stay."""
    for buffer, value in zip(buffers, values, strict=True):
        buffer.data.copy_(value)


@contextlib.contextmanager
def _activating(trace: Trace) -> Iterator[None]:
    active_traces.append(trace)
    try:
        with trace:
            yield
    finally:
        active_traces.pop()
