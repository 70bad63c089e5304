"""Records the operators of a part. Two parts that have the same signature and agree in their numbers have computed the same function."""

import contextlib
import functools
import hashlib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch
from torch.utils.weak import WeakIdKeyDictionary

from ...compat.torch import argument_names, is_checkpointing
from ...compat.torch_calls import adds_to_grad, composite_kernel_of, current_backward_pass, is_mutable, next_node_number
from ...compat.torch_tensors import DispatchMode, base_of, tree_leaves, written_tensors
from ...introspection import storage_address
from ..copies.encoding import Message
from ..copies.snapshot import only_computes, refuse_change
from ..doubts import Doubt
from .changes import BUFFER
from .replay import Recorder
from .uses import Uses

# Losses with this argument average over their elements if it is 1, and add them up if it is 2.
MEAN_REDUCTION, SUM_REDUCTION = 1, 2


class Kind(NamedTuple):
    name: str
    full_name: str
    arguments: list[str]
    is_mutable: bool
    is_random: bool
    may_divide: bool
    is_pointwise: bool
    # The place of the argument that names the dimensions along which it works.
    dim: int | None
    composite_kernel: Callable[..., Any] | None


@dataclass
class Step:
    """One operator of a trial. A tensor is named by the step that has produced it and its place among that step's results."""

    name: str
    sources: list[tuple[int, int] | None] = field(default_factory=list)
    input_shapes: list[tuple[int, ...]] = field(default_factory=list)
    shapes: list[tuple[int, ...]] = field(default_factory=list)
    # The arguments by name, in which tensors are `...`.
    arguments: dict[str, Any] = field(default_factory=dict)
    # Its place in `Trace.denominators`, if it divides.
    denominator: int | None = None
    is_integer: bool = False
    is_own_noise: bool = False
    changes_buffer: bool = False
    needs_gradient: list[bool] = field(default_factory=list)
    factors: list[float] = field(default_factory=list)


@dataclass
class Summary(Message):
    """What the trace of a part has shown. Steady parts share one."""

    signature: str
    # It is the same for a loop that repeats its operators another number of times.
    pattern: str
    # All numbers among the operators' arguments, and those of them that are no sizes or indices.
    numbers: list[float]
    factors: list[float]
    # The module's tensors and the arguments in the order of their first use, and how many autograd nodes the part had made by then.
    used: list[int]
    nodes_before: list[int]
    # Those that get a gradient although no operator has read them, as with a custom function's own kernel.
    unseen: list[int]
    # The number of layers that have normalized with the statistics of all rows.
    layers: int
    # The weights of which it has used only autocast's cast, and those that it has only looked up, each with the arguments that name rows.
    casts: list[int]
    lookups: list[list[int]]


@functools.cache
def _kind_of(operator: Any) -> Kind:
    if not hasattr(operator, "tags"):
        raise Doubt(f"it uses {operator.__name__}, whose work cannot be observed")
    name, arguments = operator.__name__.partition(".")[0], argument_names(operator)
    is_random = torch.Tag.nondeterministic_seeded in operator.tags and not {"dropout", "dropout_p"} & {*arguments}
    name = name.rstrip("_")
    may_divide = name in ("mean", "div", "clamp", "clamp_min") or "reduction" in arguments
    dim = next((place for place, argument in enumerate(arguments) if argument in ("dim", "dims")), None)
    is_pointwise, kernel = torch.Tag.pointwise in operator.tags, composite_kernel_of(operator)
    return Kind(name, operator.__name__, arguments, is_mutable(operator), is_random, may_divide, is_pointwise, dim, kernel)


def _digest(value: Any) -> str:
    return hashlib.sha256(repr(value).encode()).hexdigest()[:24]


def operators_in(signature: str) -> str:
    """Returns the part of a signature that is the same in the script's process and on a trainer."""
    return signature.partition(" ")[0]


class Trace(DispatchMode):
    """Observes a forward pass, and keeps it from writing to the `protected` tensors.

    Args:
        protected: The module's tensors and the arguments.
        statistics: The running statistics that batch normalization may update.
        shared_noise: The state of the generator for single random numbers, such as those of LayerDrop, which all parts must share.
        rows: In a trial, the arguments that have rows. The trace then has `steps`.
    """

    supports_higher_order_operators = True

    def __init__(
        self,
        protected: Sequence[torch.Tensor],
        statistics: Sequence[torch.Tensor],
        shared_noise: torch.Tensor,
        rows: Sequence[torch.Tensor] | None = None,
    ) -> None:
        super().__init__()
        self.shared_noise = shared_noise
        self.numbers: list[float] = []
        self.factors: list[float] = []
        # What each mean has divided by.
        self.denominators: list[Any] = []
        # The ids of the protected tensors in the order of their first use, with the number of autograd nodes by then.
        self.used: dict[int, int] = {}
        self.uses = Uses()
        self.recorder: Recorder | None = None
        self.before_first_use: Callable[[torch.Tensor], None] | None = None
        self.steps: list[Step] = [Step("rows")]
        self.types: set[torch.dtype] = set()
        self.uses_checkpoints = self.has_hooks = False
        # The buffers that it may change, and the earlier values of those that it has, by the address of their memory.
        self.writable: dict[int, torch.Tensor] = {}
        self.written: dict[int, torch.Tensor] = {}
        # The memory of the running statistics whose update is still to come.
        self._outdated: set[int] = set()
        self._words: list[Any] = []
        self._methods: set[str] = set()
        self._first_node = next_node_number()
        self._is_inside_layer = False
        self._unused = set(map(id, protected))
        self._statistics = set(map(storage_address, statistics))
        self._protected = {tensor.untyped_storage().data_ptr() for tensor in protected} - self._statistics - {0}
        self._sources: Any = None if rows is None else WeakIdKeyDictionary({tensor: (0, 0) for tensor in rows})

    def signature(self, *details: Any) -> str:
        """Only a trainer sees the methods that follow the space."""
        return " ".join([_digest((details, self._words)), *sorted(self._methods)])

    def pattern(self, *details: Any) -> str:
        """Covers each sequence of three words of the signature once."""
        words = list(map(repr, self._words))
        return _digest((details, sorted(set(zip(words, words[1:], words[2:], strict=False))), bool(self._methods)))

    @contextlib.contextmanager
    def inside_layer(self, name: str) -> Iterator[None]:
        """Counts a recurrent layer as one operator, whatever its length and the state of cuDNN."""
        self._words.append(name)
        kept = self._words, self.numbers, self.factors
        self._words, self.numbers, self.factors, self._is_inside_layer = [], [], [], True
        try:
            yield
        finally:
            self._words, self.numbers, self.factors = kept
            self._is_inside_layer = False

    def source_of(self, tensor: torch.Tensor) -> tuple[int, int] | None:
        source: tuple[int, int] | None = self._sources.get(tensor)
        return source

    def note_method(self, name: str, tensor: torch.Tensor, *given: Any) -> None:
        """Takes the use of a tensor by a method that is no operator."""
        if name == "retain_grad" or (name == "register_hook" and not only_computes(given[0])):
            raise Doubt(f"its forward calls {name}(), which must see the gradients of all rows")
        self.has_hooks |= name == "register_hook"
        self._use(tensor)
        self.uses.note(name, [tensor], {})
        if name != "data_ptr":
            self._methods.add(f"{name}@{len(self._words)}")
        if self._sources is not None and name in ("tolist", "numpy"):
            self.steps.append(Step("read", [self.source_of(tensor)], [tuple(tensor.shape)]))

    def __torch_dispatch__(self, operator: Any, _types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None) -> Any:
        kind, kwargs = _kind_of(operator), kwargs or {}
        if kind.composite_kernel is not None and torch.is_inference_mode_enabled():
            with self:
                return kind.composite_kernel(*args, **kwargs)
        tensors: list[torch.Tensor] = []
        # Autograd detaches what it saves, which depends on more than the model's code.
        words = [] if kind.name == "detach" else self._words
        words.append(kind.full_name if kind.dim is None else (kind.full_name, args[kind.dim : kind.dim + 1]))
        factors, numbers = len(self.factors), len(self.numbers)
        self._read_arguments(args, tensors, words)
        self._read_arguments(kwargs.values(), tensors, words)
        # transformers compares the sum of a mask with its size, to see whether it has any padding.
        compares_count = kind.name == "eq" and not any(tensor.ndim or tensor.is_floating_point() for tensor in tensors)
        has_factors = kind.is_pointwise and not compares_count
        self.factors += [number for number in self.numbers[numbers:] if has_factors or type(number) is float]
        self.uses.note(kind.name, tensors, kwargs)
        changes_buffer = kind.is_mutable and self._before_writing(written_tensors(operator, args, kwargs))
        if self._outdated and not self._outdated.isdisjoint(map(storage_address, tensors)):
            raise Doubt("its forward reads running statistics that it has just updated")
        if self._protected and current_backward_pass() is not None and adds_to_grad():
            raise Doubt("its forward calls backward()")
        if "running_mean" in kind.arguments:
            self._check_normalization(dict(zip(kind.arguments, args, strict=False)))
        is_shared = kind.is_random and not tensors and args[-1:] == ([],) and torch.device(kwargs.get("device") or "cpu").type == "cpu"
        formula = _formula_for(kind, operator, args, kwargs) if kind.may_divide else None
        if formula is not None:
            if self.recorder is not None:
                self.recorder.note_denominator(len(self.denominators), *formula)
            denominator = formula[0](*formula[1])
        result = self._draw_shared(operator, args, kwargs) if is_shared else operator(*args, **kwargs)
        if formula is None:
            denominator = _count_of(kind, args, result) if kind.may_divide else None
        if denominator is not None:
            self.denominators.append(denominator)
        if self.recorder is not None and not self._is_inside_layer:
            self.recorder.note(operator, args, kwargs, tensors, result, kind.is_mutable)
        if isinstance(result, bool):
            words.append(result)
        if self._sources is not None:
            step = Step(kind.name, is_own_noise=kind.is_random and not is_shared, factors=self.factors[factors:])
            step.changes_buffer = changes_buffer
            step.denominator = None if denominator is None else len(self.denominators) - 1
            self._add(step, dict(zip(kind.arguments, args, strict=False)) | kwargs, tensors, result, kind.is_mutable)
        return result

    def note_update(self, statistic: torch.Tensor) -> None:
        self._outdated.add(storage_address(statistic))

    def _before_writing(self, tensors: list[torch.Tensor]) -> bool:
        """Returns whether any of them is a buffer."""
        addresses = self._protected.intersection(map(storage_address, tensors))
        for address in addresses - self.written.keys():
            if address not in self.writable:
                refuse_change(BUFFER)
            self._use(self.writable[address])
            self.written[address] = self.writable[address].clone()
        return bool(addresses)

    def _read_arguments(self, values: Any, tensors: list[torch.Tensor], words: list[Any]) -> None:
        for value in values:
            kind = type(value)
            if kind is int:
                self.numbers.append(value)
            elif kind is float:
                # A term whose weight leaves zero needs a new trial.
                self.numbers.append(value)
                words.append(value == 0)
            elif kind is list:
                self._read_arguments(value, tensors, words)
            elif isinstance(value, torch.Tensor):
                tensors.append(value)
                if id(value) in self._unused:
                    self._use(value)
            elif kind is bool or kind is str or value is None or kind is torch.dtype:
                words.append(value)

    def _use(self, tensor: torch.Tensor) -> None:
        if id(tensor) in self._unused:
            self._unused.remove(id(tensor))
            self.used[id(tensor)] = next_node_number() - self._first_node
            if self.before_first_use is not None:
                self.before_first_use(tensor)

    def _check_normalization(self, arguments: dict[str, Any]) -> None:
        """These operators update their running statistics without declaring it."""
        if arguments.get("training") and storage_address(arguments.get("running_mean")) in self._protected:
            raise Doubt("its forward updates running statistics outside of a layer of PyTorch; omit --local-batch-norm")

    def _draw_shared(self, operator: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        own = torch.get_rng_state()
        torch.set_rng_state(self.shared_noise)
        try:
            return operator(*args, **kwargs)
        finally:
            self.shared_noise = torch.get_rng_state()
            torch.set_rng_state(own)

    def _add(self, step: Step, arguments: dict[str, Any], tensors: list[torch.Tensor], result: Any, writes: bool) -> None:
        results = [value for value in tree_leaves(result) if isinstance(value, torch.Tensor)]
        step.arguments = {name: ... if isinstance(value, torch.Tensor) else value for name, value in arguments.items() if name != "tensors"}
        step.sources = [self.source_of(tensor) for tensor in tensors]
        step.input_shapes, step.shapes = [tuple(t.shape) for t in tensors], [tuple(t.shape) for t in results]
        step.is_integer = bool(tensors) and not tensors[0].is_floating_point()
        step.needs_gradient = [tensor.requires_grad for tensor in tensors]
        self.steps.append(step)
        self.uses_checkpoints = self.uses_checkpoints or is_checkpointing()
        index = len(self.steps) - 1
        for place, tensor in enumerate(results):
            self.types.add(tensor.dtype)
            self._sources[tensor] = index, place
            base = base_of(tensor) if writes else None
            if base is not None:
                shapes = [tuple(base.shape), tuple(tensor.shape)]
                self.steps.append(Step("write through a view", [self.source_of(base), (index, place)], shapes, shapes[:1]))
                self._sources[base] = len(self.steps) - 1, 0


def _count_of(kind: Kind, args: Sequence[Any], result: Any) -> float | None:
    """Returns what an operator has divided by, if that follows from its shapes."""
    if kind.name == "mean":
        return float(args[0].numel() / max(1, result.numel()))
    is_loss = "reduction" in kind.arguments and isinstance(result, torch.Tensor) and result.ndim == 0
    return args[0].numel() if is_loss else None


def _formula_for(kind: Kind, operator: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> tuple[Callable[..., Any], list[Any]] | None:
    """Returns a function and its arguments, which give what an operator is about to divide by, if that depends on a tensor's values."""
    if kind.name == "div":
        return (torch.clone, [args[1]]) if isinstance(args[1], torch.Tensor) and args[1].numel() == 1 else None
    if kind.name.startswith("clamp"):
        return (functools.partial(_unless_clamped, operator, **kwargs), list(args)) if args[0].ndim == 0 else None
    if kind.name.startswith("nll_loss") and kind.name.endswith("forward"):
        _, labels, weights, _, ignored = args
        return _weight_of_labels, [labels, weights, ignored]
    return None


def _unless_clamped(operator: Any, count: torch.Tensor, *limits: Any, **options: Any) -> torch.Tensor:
    """A count that has been raised to a minimum is of no use."""
    value: torch.Tensor = count * (count == operator(count.clone(), *limits, **options))
    return value


def _weight_of_labels(labels: torch.Tensor, weights: torch.Tensor | None, ignored: int) -> torch.Tensor:
    counts = labels != ignored
    return counts.sum() if weights is None else (weights[labels.long().clamp(0, len(weights) - 1)] * counts).sum()
