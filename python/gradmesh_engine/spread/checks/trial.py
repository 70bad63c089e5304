"""Computes a call whole and in parts on a trainer's copy, with noise off, and compares each output and each gradient."""

import contextlib
import warnings
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import NoReturn

import torch

from ...compat.torch_calls import flatten, has_backward_hooks
from ...data.batches import are_equal
from ...introspection import storage_address
from ...step.differences import rounding_explains
from ...step.noise import ConstantNoise
from ...step.rounding import rounding_differently, significant_bits
from ..copies.arguments import Arguments
from ..copies.buckets import checksum_of
from ..copies.encoding import Message
from ..copies.pickling import is_subclass, like, plain
from ..copies.snapshot import refuse_change
from ..doubts import Doubt, is_out_of_memory
from .backward import GraphFacts, describe_backward
from .changes import BUFFER
from .comparison import compare_gradients, gradients_of, tolerance_for, without_shapes
from .dataflow import Is, Role, are_aligned, check_factors, roles_of
from .invocation import Outcome
from .normalization import KnownSums, Moments, Sums
from .padding import Padding
from .padding_trial import try_padding
from .part import Part, Subject
from .rows import Join, Layout, count_rows, cut, folded, join_output, layouts_for, sizes_for
from .trace import Trace

# A larger output is compared as sums, because a comparison needs several copies of it in float64.
_MAX_COMPARED_VALUES = 2**20
_NEEDS_ALL_ROWS = "its forward works only on a whole batch, as it does for a graph or for one list of the objects of all rows"
_NO_GRADIENTS = "None of the inputs have requires_grad"
# The user's own backward function may clip large gradients, so it is also tried with gradients of this size.
_LARGE_GRADIENT = 2.0**20
# The gradients are compared for only so many rows of each part, if it has several times as many.
_SAMPLED_ROWS, _SAMPLING_FACTOR = 2, 4


@dataclass
class Verdict(Message):
    layout: list[int | None]
    sizes: list[int]
    joins: list[Join]
    graph: GraphFacts
    tolerance: float
    has_noise: bool
    # Whether a reentrant checkpoint leaves its weights without gradients, which it may not do in a compiled module.
    drops_gradients: bool
    # The bytes of each output, or -1 for a subclass, and the number of the denominators.
    sizes_of_outputs: list[int]
    denominators: int
    # The padding that has no effect, and whether the rows have had any that might.
    padding: Padding | None = None
    has_tried_padding: bool = False


class Trial:
    """Finds out how a call can be divided. All failures are `Doubt`, except that memory may run out even for a few rows."""

    def __init__(self, subject: Subject, arguments: Arguments) -> None:
        self._subject = subject
        self._arguments = arguments
        self._has_noise = False
        # Those of the latest whole call. The parts take them as constants, so that any other meeting of rows shows.
        self._moments: list[Moments] = []
        # The parts of the last comparison, if they have been computed as a real call would.
        self._real_parts: list[Part] | None = None
        # Those of the whole and the parts in the last comparison.
        self._signatures: list[str] = []

    def run(self, shares: Sequence[float], layout: Layout | None, halvings: int) -> tuple[Verdict, list[Part]]:
        """Returns the verdict, and the parts as `probe` computes them. Without a `layout`, it tries the plausible ones."""
        tensors, subject = self._arguments.tensors, self._subject
        if subject.modes.grad and any(map(has_backward_hooks, (subject.module, *subject.state.modules))):
            raise Doubt("it has a backward hook, which must see the gradients of all rows")
        checksums = self._checksums()
        doubts: list[Doubt] = []
        with self._without_blind_spots() as is_altered:
            # Such records are several inputs with rows, or else one for each sample, which no layout divides.
            for candidate in layouts_for(tensors, self._arguments.firsts_of_records()) if layout is None else [layout]:
                sizes = [size for size in sizes_for(count_rows(tensors, candidate) or 0, shares) if size > 0]
                try:
                    verdict = self._try_within_memory(candidate, sizes, halvings)
                    break
                except Doubt as doubt:
                    # A single row may run other operators, and be the only one that takes the whole call's branch.
                    doubt.may_pass |= layout is not None and 1 in sizes
                    if doubt.may_pass:
                        raise
                    doubts.append(Doubt(str(doubt)))
                except Exception as error:
                    if is_out_of_memory(error):
                        raise
                    doubts.append(Doubt(_NEEDS_ALL_ROWS))
            else:
                if not doubts or all(tensor.shape[:1] in ((), (1,)) for tensor in tensors):
                    raise Doubt("its batch has only one row", may_pass=True)
                # These reasons mostly come from a layout that is not that of the rows.
                raise next((d for d in doubts if not str(d).startswith((_NEEDS_ALL_ROWS, "its batch normalization"))), doubts[0])
            if not (self._moments or subject.is_compiled() or any(join.how == "inner rows" for join in verdict.joins)):
                verdict.padding, verdict.has_tried_padding = try_padding(subject, self._arguments, verdict.layout, verdict.joins)
        if not all(map(torch.equal, checksums, self._checksums())):
            refuse_change("a parameter or a buffer in place")
        # The parts of a later trial are compared with those of a real call, so they need the real weights.
        needs_probe = (is_altered and layout is not None) or self._moments
        parts = self.probe(candidate, verdict.sizes) if needs_probe or self._real_parts is None else self._real_parts
        return (verdict, parts) if verdict.sizes == sizes else self._for_all_rows(verdict, parts, sizes)

    def probe(self, layout: Layout, sizes: Sequence[int]) -> list[Part]:
        """Computes each part as a real call would, but with noise off. Its tensors are folded."""
        return [
            probe(self._subject, self._arguments, inputs, size) for inputs, size in zip(self._leaves(layout, sizes), sizes, strict=True)
        ]

    def _checksums(self) -> list[torch.Tensor]:
        return [checksum_of(flatten([tensor])) for tensor in self._subject.state.tensors]

    def _try_within_memory(self, layout: Layout, sizes: list[int], halvings: int) -> Verdict:
        """Uses only the first rows if all do not fit. A part keeps two of them, because one row is a case of its own."""
        while True:
            fewer = [max(min(size, 2), size >> halvings) for size in sizes]
            try:
                verdict = self._try_with_sample(layout, fewer) or self._try(layout, fewer)
                if verdict.graph.runs_user_code:
                    self._try(layout, fewer, _LARGE_GRADIENT)
                return verdict
            except Exception as error:
                if not is_out_of_memory(error) or max(fewer) <= 2:
                    raise
            halvings += 1

    def _try_with_sample(self, layout: Layout, sizes: list[int]) -> Verdict | None:
        """Compares the outputs of all rows, and the gradients of a few. That is enough if both run the same operators of PyTorch."""
        if not self._subject.modes.grad or min(sizes) < _SAMPLING_FACTOR * _SAMPLED_ROWS:
            return None
        try:
            sample = self._try(layout, [_SAMPLED_ROWS] * len(sizes))
        except Doubt, Exception:
            # All rows then show whether the failure is real.
            return None
        if sample.graph.runs_user_code:
            return None
        signatures = self._signatures
        try:
            with torch.autograd.graph.saved_tensors_hooks(lambda _: None, _refuse_unpacking):
                verdict = self._try(layout, sizes, scale=None)
        except Exception as error:
            # A forward pass that takes gradients needs its activations.
            if is_out_of_memory(error):
                raise
            return None
        verdict.graph.accumulates_twice = sample.graph.accumulates_twice
        return verdict if (signatures, sample.joins, sample.graph) == (self._signatures, verdict.joins, verdict.graph) else None

    def _for_all_rows(self, verdict: Verdict, tried: list[Part], sizes: list[int]) -> tuple[Verdict, list[Part]]:
        """Extends a trial of fewer rows to parts that run the same operators. They take less memory, because they come one by one."""
        parts = self.probe(verdict.layout, sizes)
        if [part.summary.signature for part in parts] != [part.summary.signature for part in tried]:
            raise Doubt("its trial fits the trainer's memory only with a few rows, for which it runs other operators")
        verdict.sizes_of_outputs = [size * sum(sizes) // sum(verdict.sizes) for size in verdict.sizes_of_outputs]
        verdict.sizes = sizes
        return verdict, parts

    @contextlib.contextmanager
    def _without_blind_spots(self) -> Iterator[bool]:
        """Gives values to tensors of zeros, behind which a coupling could hide."""
        subject = self._subject
        zeros = [tensor.data for tensor in subject.state.tensors if tensor.is_floating_point() and not tensor.any()]
        with contextlib.ExitStack() as undo:
            for tensor in zeros:
                undo.callback(tensor.copy_, tensor.clone())
                tensor.uniform_(0.02, 0.1)
            yield bool(zeros)

    def _leaves(self, layout: Layout, sizes: Sequence[int]) -> list[list[torch.Tensor]]:
        with torch.no_grad():
            given = self._arguments.tensors
            parts = cut([t if dim is None else t.narrow(dim, 0, sum(sizes)) for t, dim in zip(given, layout, strict=True)], layout, sizes)
        return [
            [like(t, plain(t).detach()).requires_grad_(old.requires_grad) for t, old in zip(part, given, strict=True)] for part in parts
        ]

    def _compute(self, layout: Layout, sizes: Sequence[int]) -> tuple[list[Part], list[list[torch.Tensor]]]:
        leaves = self._leaves(layout, sizes)
        sums = KnownSums(self._moments) if len(sizes) > 1 else Sums()
        with ConstantNoise() as noise:
            parts = [self._subject.compute(self._arguments, own, size, layout, sums=sums) for own, size in zip(leaves, sizes, strict=True)]
        if isinstance(sums, KnownSums):
            sums.check_sizes()
        else:
            self._moments = [] if parts[0].normalizer is None else parts[0].normalizer.moments
        self._has_noise = noise.has_noise or noise.keeps_random
        return parts, leaves

    def _try(self, layout: Layout, sizes: list[int], scale: float | None = 1) -> Verdict:
        """Without the `scale` of the outputs' gradients, it computes no backward pass."""
        subject, self._real_parts = self._subject, None
        # The whole comes first and is freed before the parts, so that the trial holds one batch's activations at a time.
        for attempt in range(2):
            with warnings.catch_warnings(record=True) as caught:
                warnings.filterwarnings("always", _NO_GRADIENTS)
                [whole], whole_leaves = self._compute(layout, [sum(sizes)])
            trace = _trace_of(whole)
            graph = describe_backward(whole.tensors, subject.state.tensors, whole_leaves[0], trace.has_hooks)
            graph.uses_checkpoints = trace.uses_checkpoints
            scale = min(scale, 64) if scale and torch.float16 in trace.types else scale
            passed_on = _find_aliases(whole.tensors, whole_leaves[0], subject.state.tensors)
            expected, graph.accumulates_twice = gradients_of(subject, whole.tensors, whole_leaves, layout, scale)
            whole.tensors, whole.output = [tensor.detach() if tensor.grad_fn else tensor for tensor in whole.tensors], Outcome(None, [])
            parts, leaves = self._compute(layout, sizes)
            aligned = [part for part in parts if are_aligned(trace.steps, _trace_of(part).steps)]
            # A first call may fill the caches of a library.
            if aligned or attempt > 0:
                break
        if any(part.changes.description != whole.changes.description for part in parts):
            refuse_change(next(part for part in (whole, *parts) if part.changes.description).changes.first_path())
        if not aligned:
            raise Doubt("it runs other operators for a part than for the whole, as a loop over the rows does")
        part_trace = _trace_of(aligned[0])
        roles = roles_of(trace.steps, part_trace.steps, sum(sizes))
        if any(without_shapes(part.form) != without_shapes(whole.form) for part in parts):
            raise Doubt("it returns values other than tensors that depend on its rows")
        if not all(are_equal(vars(a), vars(b)) for a, b in zip(whole.tensors, parts[0].tensors, strict=True) if is_subclass(a)):
            raise Doubt("it returns a tensor whose attributes depend on its rows")
        _check_changes(whole, parts, aligned[0], roles)
        if any(len(part.denominators) != len(whole.denominators) for part in parts):
            raise Doubt("its parts average differently")
        is_on_gpu = subject.device.type != "cpu"
        tolerance = tolerance_for("output", trace.types, is_on_gpu)
        joins, joined = [], []
        for place, (tensor, own) in enumerate(zip(whole.tensors, aligned[0].tensors, strict=True)):
            source = part_trace.source_of(own)
            role = Role(Is.CONSTANT) if source is None else roles[source[0]][source[1]]
            join, value = _fitting_join(place, plain(tensor), role, parts, sizes, tolerance)
            joins.append(Join("argument", passed_on[place]) if place in passed_on else join)
            joined.append(value)
        if all(join.how in ("same", "argument") for join in joins):
            raise Doubt("none of its outputs depends on its rows")
        sizes_of_outputs = [-1 if is_subclass(tensor) else tensor.nbytes for tensor in whole.tensors]
        whole.tensors = []
        actual, _ = gradients_of(subject, joined, leaves, layout, scale)
        self._real_parts = list(map(_with_folded_outputs, parts))
        self._signatures = [part.summary.signature for part in (whole, *parts)]
        del joined, value

        def with_other_rounding() -> list[torch.Tensor | None]:
            with rounding_differently(subject.module, significant_bits(trace.types)):
                [other], other_leaves = self._compute(layout, [sum(sizes)])
                return gradients_of(subject, other.tensors, other_leaves, layout, scale)[0]

        has_half = bool(trace.types & {torch.float16, torch.bfloat16})
        compare_gradients(
            subject, expected, actual, tolerance_for("gradient", trace.types, is_on_gpu), with_other_rounding if has_half else None
        )
        check_factors(trace.steps, part_trace.steps, roles)
        return Verdict(
            list(layout),
            sizes,
            joins,
            graph,
            tolerance,
            self._has_noise,
            drops_gradients=subject.modes.grad and any(_NO_GRADIENTS in str(warning.message) for warning in caught),
            sizes_of_outputs=sizes_of_outputs,
            denominators=len(whole.denominators),
        )


def probe(subject: Subject, arguments: Arguments, inputs: Sequence[torch.Tensor], rows: int) -> Part:
    """Computes a part with noise off, and folds its outputs."""
    with ConstantNoise():
        part = subject.compute(arguments, inputs, rows)
    return _with_folded_outputs(part)


def _refuse_unpacking(_packed: None) -> NoReturn:
    raise RuntimeError("this pass has not kept its activations")


def _with_folded_outputs(part: Part) -> Part:
    part.tensors, part.output, part.trace = list(map(folded, part.tensors)), Outcome(None, []), None
    part.normalizer = None
    return part


def _trace_of(part: Part) -> Trace:
    assert part.trace is not None
    return part.trace


def _find_aliases(outputs: Sequence[torch.Tensor], inputs: Sequence[torch.Tensor], state: Sequence[torch.Tensor]) -> dict[int, int]:
    """Returns the places of the outputs that are arguments, with the places of those.

    Raises `Doubt` if any other output overlaps another tensor, because a change in place would then reach only one of the joined ones.
    """
    places = {id(tensor): place for place, tensor in enumerate(inputs)}
    passed_on = {place: places[id(output)] for place, output in enumerate(outputs) if id(output) in places}
    of_module = set(map(storage_address, state))
    others = [plain(output).detach() for place, output in enumerate(outputs) if place not in passed_on]
    for index, output in enumerate(others):
        address = storage_address(output)
        sharing = [other for other in (*others[:index], *map(plain, inputs)) if storage_address(other) == address]
        if address and address not in of_module and any(_overlap(output, other) for other in sharing):
            raise Doubt("it returns a view of another output or of an argument; return a clone() of that")
    return passed_on


def _overlap(first: torch.Tensor, second: torch.Tensor) -> bool:
    if first.element_size() != second.element_size():
        return True
    marks = torch.zeros(first.untyped_storage().nbytes() // first.element_size(), dtype=torch.bool, device=first.device)
    a, b = (marks.as_strided(tensor.shape, tensor.stride(), tensor.storage_offset()) for tensor in (first, second))
    a.fill_(True)
    return bool(b.any())


def _check_changes(whole: Part, parts: Sequence[Part], aligned: Part, roles: list[list[Role]]) -> None:
    """Raises `Doubt` unless what the parts write to tensors is independent of their rows."""
    trace = _trace_of(aligned)

    def are_constant(sources: Iterable[tuple[int, int] | None]) -> bool:
        return all(source is None or roles[source[0]][source[1]].kind is Is.CONSTANT for source in sources)

    if not are_constant(map(trace.source_of, aligned.changes.tensors)):
        refuse_change(aligned.changes.first_path())
    expected = [values for _, values in whole.changes.buffers]
    for part in parts:
        actual = [values for _, values in part.changes.buffers]
        is_same = len(actual) == len(expected) and all(map(torch.equal, actual, expected))
        if not (is_same and all(are_constant(step.sources) for step in trace.steps if step.changes_buffer)):
            refuse_change(BUFFER)


def _memory_order(tensor: torch.Tensor) -> list[int]:
    """Returns the dimensions from the slowest to the fastest, or nothing for the usual order. The script's `view` may depend on it."""
    order = sorted(range(tensor.ndim), key=lambda dim: -tensor.stride()[dim])
    return [] if tensor.is_contiguous() or 0 in tensor.stride() or order == sorted(order) else order


def _fitting_join(
    place: int, whole: torch.Tensor, role: Role, parts: list[Part], sizes: list[int], tolerance: float
) -> tuple[Join, torch.Tensor]:
    pieces = [part.tensors[place] for part in parts]
    dims = [dim for dim, (a, b) in enumerate(zip(whole.shape, pieces[0].shape, strict=False)) if a != b]
    if dims:
        is_flattened = whole.shape[dims[0]] > sum(sizes) and whole.shape[dims[0]] % sum(sizes) == 0
        candidates = [Join("rows", dims[0], order=_memory_order(whole)), *([Join("inner rows", dims[0])] if is_flattened else [])]
    elif role.kind in (Is.CONSTANT, Is.SUM, Is.MEAN):
        candidates = [Join({Is.CONSTANT: "same", Is.SUM: "sum", Is.MEAN: "mean"}[role.kind], 0, sorted(role.denominators))]
    else:
        raise Doubt(f"it returns a value that {role.origin.strip('_')}() has computed from all rows, and that is no sum or mean")
    fitting = []
    for join in candidates:
        joined = join_output(join, pieces, sizes, [part.denominators for part in parts])
        values = plain(joined).detach()
        is_exact = not (whole.is_floating_point() or whole.is_complex())
        a, b = (folded(t) if t.numel() > _MAX_COMPARED_VALUES and not is_exact else t for t in (whole.detach(), values))
        if values.shape == whole.shape and (torch.equal(a, b) if is_exact else rounding_explains(a, b, tolerance)):
            fitting.append((join, joined))
    if len(fitting) > 1:
        raise Doubt("the order of its flattened rows cannot be told", may_pass=True)
    if not fitting:
        raise Doubt("its rows interact, because its output differs when it is computed in parts")
    return fitting[0]
