"""Cuts the arguments of a call into rows, and joins the outputs of its parts."""

import copy
import enum
import itertools
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from types import NoneType
from typing import Any

import torch

from ...compat.torch_calls import is_ordinary
from ..copies.encoding import Message
from ..copies.pickling import like, plain, refuse_attributes
from ..doubts import Doubt
from .dataflow import BY_ROWS
from .trace import operators_in

# For each tensor among the arguments, the dimension of its rows, or None if every part gets all of it.
Layout = Sequence[int | None]

_MAX_LAYOUTS = 12
# A large tensor is compared as this many sums, so that a trial needs little more memory than a step. It is a prime.
_SUMS = 4093
_SCALARS = (NoneType, bool, int, float, str, torch.dtype, enum.Enum)


def layouts_for(tensors: Sequence[torch.Tensor], with_rows: Sequence[int] = ()) -> Iterator[Layout]:
    """Yields the ways in which the tensors may hold rows, the most usual first. A recurrent state may use another dimension.

    Args:
        with_rows: The places of tensors that any layout but the first must cut. Each layout that fails costs about two steps.
    """
    sizes = dict.fromkeys((dim, tensor.shape[dim]) for tensor in tensors for dim in (0, 1) if tensor.ndim > dim and tensor.shape[dim] > 1)
    seen: set[Layout] = set()
    searches = []
    for first, rows in sizes:
        options = [[*(dim for dim in (first, 1 - first) if tensor.shape[dim : dim + 1] == (rows,)), None] for tensor in tensors]
        searches.append(itertools.product(*options))
    # A layout that leaves both of these whole would hardly divide the work.
    main = [next((i for i, t in enumerate(tensors) if t.numel() > 1), 0), max(range(len(tensors)), key=lambda i: tensors[i].numel())]
    # Each size gets its most usual layout before any gets its second.
    for layout in itertools.chain.from_iterable(itertools.islice(itertools.zip_longest(*searches), _MAX_LAYOUTS)):
        if layout is not None and layout not in seen and any(layout[place] is not None for place in main) and len(seen) < _MAX_LAYOUTS:
            seen.add(layout)
            if len(seen) == 1 or all(layout[place] is not None for place in with_rows):
                yield layout


def count_rows(tensors: Sequence[torch.Tensor], layout: Layout) -> int | None:
    """Returns None if the tensors disagree."""
    sizes = {tensor.shape[dim] for tensor, dim in zip(tensors, layout, strict=True) if dim is not None}
    return sizes.pop() if len(sizes) == 1 else None


def sizes_for(rows: int, shares: Sequence[float], least: int = 1) -> list[int]:
    """Divides rows in proportion. The first part gets at least `least`, 0 or 1. Earlier parts get what remains from equal shares."""
    exact = [rows * share / sum(shares) for share in shares]
    sizes = [math.floor(size + 1e-9) for size in exact]
    for index in sorted(range(len(sizes)), key=lambda index: round(sizes[index] - exact[index], 9))[: rows - sum(sizes)]:
        sizes[index] += 1
    if sizes[0] < least:
        sizes[sizes.index(max(sizes))] -= 1
        sizes[0] = 1
    return sizes


def usual_format_of(tensor: torch.Tensor) -> torch.memory_format:
    is_channels_last = tensor.ndim == 4 and not tensor.is_contiguous() and tensor.is_contiguous(memory_format=torch.channels_last)
    return torch.channels_last if is_channels_last else torch.contiguous_format


def cut(tensors: Sequence[torch.Tensor], layout: Layout, sizes: Sequence[int]) -> list[list[torch.Tensor]]:
    """Returns the tensors of each part. They are copies, so that all parts have the same kind of memory, and gradients flow back."""
    columns = []
    for tensor, dim in zip(tensors, layout, strict=True):
        memory = usual_format_of(tensor)
        pieces = [plain(tensor)] * len(sizes) if dim is None else plain(tensor).split(list(sizes), dim)
        columns.append([like(tensor, piece.clone(memory_format=memory)) for piece in pieces])
    return [[column[index] for column in columns] for index in range(len(sizes))]


def flatten_output(output: Any, state: set[int], containers: Sequence[Any] = ()) -> tuple[list[torch.Tensor], list[Any]]:
    """Returns the tensors of an output, and a description of all the rest.

    It enters neither the module's own objects, whose ids are in `state`, nor the `containers` of the arguments.
    """
    tensors: list[torch.Tensor] = []
    form: list[Any] = []
    seen: dict[int, tuple[int, Any]] = {id(container): (place, container) for place, container in enumerate(containers)}

    def visit(value: Any) -> None:
        if isinstance(value, _SCALARS):
            return form.append(repr(value))
        form.append(value.__name__ if isinstance(value, type) else type(value).__name__)
        if isinstance(value, tuple):
            parts = list(value)
        elif isinstance(value, (type, torch.device)) or (id(value) in state and not isinstance(value, torch.Tensor)):
            return None
        elif id(value) in seen:
            return form.append(seen[id(value)][0])
        else:
            seen[id(value)] = len(seen), value
            if isinstance(value, torch.Tensor) and is_ordinary(value):
                refuse_attributes(value, "returns")
                tensors.append(value)
                return form.append((str(value.dtype), value.requires_grad, [size == 1 for size in value.shape]))
            if not (isinstance(value, (list, dict)) or hasattr(value, "__dict__")) or callable(value) or isinstance(value, torch.Tensor):
                raise Doubt(f"it returns a {type(value).__name__}, whose parts cannot be joined")
            items = itertools.chain(*value.items()) if isinstance(value, dict) else value if isinstance(value, list) else ()
            attributes = getattr(value, "__dict__", {})
            form.append(list(attributes))
            parts = [*items, *attributes.values()]
        form.append(len(parts))
        for part in parts:
            visit(part)
        return None

    visit(output)
    # The function refers to itself, and would keep the output alive until the next collection.
    visit = None  # type: ignore[assignment]
    return tensors, form


def rebuild_output(output: Any, replacements: Sequence[tuple[torch.Tensor, torch.Tensor]], kept: Mapping[int, Any]) -> Any:
    """Returns a copy of an output with other tensors. The objects in `kept` are not copied."""
    tensors = {id(old): new if type(new) is type(old) else like(old, new) for old, new in replacements}
    return copy.deepcopy(output, _Memo(tensors, kept))


class _Memo(dict[int, Any]):
    """Lets `deepcopy` look into a large mapping without a copy of that."""

    def __init__(self, items: dict[int, Any], kept: Mapping[int, Any]) -> None:
        super().__init__(items)
        self._kept = kept

    def __contains__(self, key: object) -> bool:
        return super().__contains__(key) or key in self._kept

    def __missing__(self, key: int) -> Any:
        return self._kept[key]

    def get(self, key: int, default: Any = None) -> Any:
        return self[key] if key in self else default


@dataclass
class Join(Message):
    """How the parts of one output combine."""

    # "rows", "inner rows" for a dimension in which they alternate fastest, "sum", "mean", "same" for a value without rows, or
    # "argument" for the argument at the place `dim`.
    how: str
    dim: int = 0
    denominators: list[int] = field(default_factory=list)
    # The order of the dimensions in memory, if it is not the usual one.
    order: list[int] = field(default_factory=list)


def weights_for(join: Join, sizes: Sequence[int], denominators: Sequence[Sequence[float]]) -> list[float]:
    """Returns each part's share of a mean. Raises `Doubt` unless all of its terms give the same."""
    found: list[float] = []
    for place in join.denominators:
        values = sizes if place == BY_ROWS else [own[place] for own in denominators]
        if not all(0 < value < math.inf for value in values):
            raise Doubt("a part has nothing to average, such as no labels", may_pass=True)
        weights = [value / sum(values) for value in values]
        if found and not all(math.isclose(a, b, rel_tol=1e-12) for a, b in zip(found, weights, strict=True)):
            raise Doubt("its loss has terms that average over different things, such as tokens and samples")
        found = weights
    return found


def in_order_of(output: torch.Tensor, gradient: torch.Tensor) -> torch.Tensor:
    """Gives a gradient the order in memory that its output has. Some kernels misread any other if there is a single row."""
    return gradient if gradient.stride() == output.stride() else torch.empty_like(output).copy_(gradient)


class _KeepOrder(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, part: torch.Tensor) -> torch.Tensor:
        ctx.strides = torch.empty_like(part, device="meta").stride()
        ctx.set_materialize_grads(False)
        return part.view_as(part)

    @staticmethod
    def backward(ctx: Any, *gradients: torch.Tensor | None) -> Any:
        [gradient] = gradients
        return gradient if gradient is None else gradient.new_empty_strided(gradient.shape, ctx.strides).copy_(gradient)


keeping_order: Callable[[torch.Tensor], torch.Tensor] = _KeepOrder.apply


def join_output(join: Join, parts: Sequence[torch.Tensor], sizes: Sequence[int], denominators: Sequence[Sequence[float]]) -> torch.Tensor:
    if join.how == "same":
        return parts[0]
    parts = [plain(part) for part in parts]
    has_rows = join.how.endswith("rows")
    if has_rows:
        parts = [keeping_order(part) if size == 1 and part.requires_grad else part for part, size in zip(parts, sizes, strict=True)]
    if len({(part.dtype, part.shape[: join.dim] + part.shape[join.dim + 1 :] if has_rows else part.shape) for part in parts}) > 1:
        raise Doubt("its parts return tensors of different shapes")
    if join.order:
        joined = torch.cat([part.permute(*join.order).contiguous() for part in parts], join.order.index(join.dim))
        return joined.permute([join.order.index(dim) for dim in range(joined.ndim)])
    if join.how == "rows":
        return torch.cat(parts, join.dim)
    if has_rows:
        unflattened = [part.unflatten(join.dim, (-1, size)) for part, size in zip(parts, sizes, strict=True)]
        return torch.cat(unflattened, join.dim + 1).flatten(join.dim, join.dim + 1)
    weights = weights_for(join, sizes, denominators)
    # A type of 16 bits would round each term and each partial sum.
    terms = [part.float() if part.is_floating_point() and part.element_size() < 4 else part for part in parts]
    if join.how == "mean":
        terms = [term * weight for term, weight in zip(terms, weights, strict=True)]
    return sum(terms[1:], terms[0]).to(parts[0].dtype)


def check_numbers(parts: Sequence[tuple[int, str, Sequence[float]]]) -> None:
    """Takes each part's rows, signature and numbers. Equal operators must get equal numbers, apart from those that count the rows."""
    first: dict[str, tuple[int, Sequence[float]]] = {}
    for rows, signature, numbers in parts:
        other_rows, others = first.setdefault(operators_in(signature), (rows, numbers))
        if numbers == others:
            continue
        if len(numbers) != len(others):
            raise Doubt("its parts compute with different shapes")
        for a, b in zip(numbers, others, strict=True):
            if a != b and not (math.isclose(a * other_rows, b * rows) or math.isclose(a * rows, b * other_rows) or (a != a and b != b)):
                raise Doubt(f"its forward computes with the number {b:.6g} in one part and with {a:.6g} in another")


def folded(tensor: torch.Tensor) -> torch.Tensor:
    """Returns a short float64 vector to which every element adds."""
    values = plain(tensor).detach()
    values = (torch.view_as_real(values) if values.is_complex() else values).flatten()
    rest = len(values) % _SUMS
    sums = values[rest:].view(-1, _SUMS).sum(0, dtype=torch.float64 if values.element_size() == 8 else torch.float32).double()
    sums[:rest] += values[:rest]
    return sums[: len(values)]
