"""Computes a call whole and in parts on a trainer's copy, with noise off, and compares each output and each gradient."""

import collections
import contextlib
import itertools
import warnings
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

import torch

from ...compat.patching import replaced
from ...compat.torch import BatchNorm
from ...compat.torch_calls import flatten, has_backward_hooks
from ...introspection import storage_address
from ...step.differences import bias_scales, norm_of, rounding_explains
from ...step.loss_check import tolerance_of
from ...step.noise import ConstantNoise
from ...step.rounding import rounding_differently, significant_bits
from ..copies.arguments import Arguments
from ..copies.buckets import checksum_of
from ..copies.encoding import Message
from ..copies.pickling import like, plain
from ..copies.snapshot import refuse_change
from ..doubts import Doubt, describe_error, is_out_of_memory
from .backward import GraphFacts, describe_backward
from .dataflow import Is, Role, are_aligned, check_factors, roles_of
from .part import Part, Subject
from .rows import Join, Layout, count_rows, cut, folded, join_output, layouts_for, sizes_for
from .trace import Trace

# A larger output is compared as sums, because a comparison needs several copies of it in float64.
_MAX_COMPARED_VALUES = 2**20
_DOUBLE_TOLERANCE = 1e-9
_NO_GRADIENTS = "None of the inputs have requires_grad"
# The gradients of a trial come from random directions, in which one activation that rounds to the other side of 0 shows more than usual.
_GRADIENT_FACTOR = 10
# The user's own backward function may clip large gradients, so it is also tried with gradients of this size.
_LARGE_GRADIENT = 2.0**20


def tolerance_for(subject: str, types: set[torch.dtype], is_on_gpu: bool) -> float:
    """Returns the relative difference that rounding explains in an "output" or a "gradient", if a call has computed with these types."""
    has_half = bool(types & {torch.float16, torch.bfloat16})
    if not (has_half or types & {torch.float32, torch.complex64}):
        return _DOUBLE_TOLERANCE
    tolerance = tolerance_of("gradient", is_on_gpu, has_half)
    return min(0.2, tolerance * _GRADIENT_FACTOR) if subject == "gradient" else tolerance


@dataclass
class Verdict(Message):
    layout: list[int | None]
    sizes: list[int]
    joins: list[Join]
    graph: GraphFacts
    tolerance: float
    has_noise: bool
    uses_checkpoints: bool
    # Whether a reentrant checkpoint leaves its weights without gradients, which it may not do in a compiled module.
    drops_gradients: bool
    # The bytes of each output, and the number of the denominators.
    sizes_of_outputs: list[int]
    denominators: int


class Trial:
    """Finds out how a call can be divided. All failures are `Doubt`, except that memory may run out even for a few rows."""

    def __init__(self, subject: Subject, arguments: Arguments) -> None:
        self._subject = subject
        self._arguments = arguments
        self._has_noise = False
        # The parts of the last comparison, if they have been computed as a real call would.
        self._real_parts: list[Part] | None = None

    def run(self, shares: Sequence[float], layout: Layout | None, halvings: int) -> tuple[Verdict, list[Part]]:
        """Returns the verdict, and the parts as `probe` computes them. Without a `layout`, it tries the plausible ones."""
        tensors, subject = self._arguments.tensors, self._subject
        if subject.modes.grad and any(map(has_backward_hooks, (subject.module, *subject.state.modules))):
            raise Doubt("it has a backward hook, which must see the gradients of all rows")
        checksums = self._checksums()
        doubts: list[Doubt] = []
        with self._without_blind_spots() as is_altered:
            for candidate in layouts_for(tensors) if layout is None else [layout]:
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
                    doubts.append(Doubt(f"its forward fails for a part of the rows ({describe_error(error)})"))
            else:
                raise next((d for d in doubts if "fails for" not in str(d)), doubts[0] if doubts else Doubt("it has only one row", True))
        if not all(map(torch.equal, checksums, self._checksums())):
            refuse_change("a parameter or a buffer in place")
        parts = self.probe(candidate, verdict.sizes) if is_altered or self._real_parts is None else self._real_parts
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
                verdict = self._try(layout, fewer)
                if verdict.graph.runs_user_code:
                    self._try(layout, fewer, _LARGE_GRADIENT)
                return verdict
            except Exception as error:
                if not is_out_of_memory(error) or max(fewer) <= 2:
                    raise
            halvings += 1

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
        """Gives values to tensors of zeros, behind which a coupling could hide, and takes the batch out of batch normalization."""
        subject = self._subject
        zeros = [tensor.data for tensor in subject.state.tensors if tensor.is_floating_point() and not tensor.any()]
        with contextlib.ExitStack() as undo:
            undo.callback(subject.state.record)
            for tensor in zeros:
                undo.callback(tensor.copy_, tensor.clone())
                tensor.uniform_(0.02, 0.1)
            layers = subject.statistics().layers
            for layer in layers:
                undo.enter_context(_with_fixed_statistics(layer, subject.device))
            subject.state.record()
            yield bool(zeros or layers)

    def _leaves(self, layout: Layout, sizes: Sequence[int]) -> list[list[torch.Tensor]]:
        with torch.no_grad():
            given = self._arguments.tensors
            parts = cut([t if dim is None else t.narrow(dim, 0, sum(sizes)) for t, dim in zip(given, layout, strict=True)], layout, sizes)
        return [
            [like(t, plain(t).detach()).requires_grad_(old.requires_grad) for t, old in zip(part, given, strict=True)] for part in parts
        ]

    def _compute(self, layout: Layout, sizes: Sequence[int]) -> tuple[list[Part], list[list[torch.Tensor]]]:
        leaves = self._leaves(layout, sizes)
        with ConstantNoise() as noise:
            parts = [self._subject.compute(self._arguments, inputs, size, layout) for inputs, size in zip(leaves, sizes, strict=True)]
        self._has_noise = noise.has_noise or noise.keeps_random
        return parts, leaves

    def _try(self, layout: Layout, sizes: list[int], scale: float = 1) -> Verdict:
        subject, self._real_parts = self._subject, None
        # The whole comes first and is freed before the parts, so that the trial holds one batch's activations at a time.
        for attempt in range(2):
            with warnings.catch_warnings(record=True) as caught:
                warnings.filterwarnings("always", _NO_GRADIENTS)
                [whole], whole_leaves = self._compute(layout, [sum(sizes)])
            trace = _trace_of(whole)
            graph = describe_backward(whole.tensors, subject.state.tensors, whole_leaves[0], trace.has_hooks)
            scale = min(scale, 64) if torch.float16 in trace.types else scale
            passed_on = _find_aliases(whole.tensors, whole_leaves[0], subject.state.tensors)
            expected, graph.accumulates_twice = self._gradients(whole.tensors, whole_leaves, layout, scale)
            whole.tensors, whole.output = [tensor.detach() if tensor.grad_fn else tensor for tensor in whole.tensors], None
            parts, leaves = self._compute(layout, sizes)
            aligned = [part for part in parts if are_aligned(trace.steps, _trace_of(part).steps)]
            # A first call may fill the caches of a library.
            if aligned or attempt > 0:
                break
        if not aligned:
            raise Doubt("it runs other operators for a part than for the whole, as a loop over the rows does")
        part_trace = _trace_of(aligned[0])
        roles = roles_of(trace.steps, part_trace.steps, sum(sizes))
        if any(_without_shapes(part.form) != _without_shapes(whole.form) for part in parts):
            raise Doubt("it returns values other than tensors that depend on its rows")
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
        sizes_of_outputs = [tensor.nbytes for tensor in whole.tensors]
        whole.tensors = []
        actual, _ = self._gradients(joined, leaves, layout, scale)
        self._real_parts = list(map(_with_folded_outputs, parts))
        del joined, value

        def with_other_rounding() -> list[torch.Tensor | None]:
            with rounding_differently(subject.module, significant_bits(trace.types)):
                [other], other_leaves = self._compute(layout, [sum(sizes)])
                return self._gradients(other.tensors, other_leaves, layout, scale)[0]

        has_half = bool(trace.types & {torch.float16, torch.bfloat16})
        self._compare(expected, actual, tolerance_for("gradient", trace.types, is_on_gpu), with_other_rounding if has_half else None)
        check_factors(trace.steps, part_trace.steps, roles)
        return Verdict(
            list(layout),
            sizes,
            joins,
            graph,
            tolerance,
            self._has_noise,
            trace.uses_checkpoints,
            drops_gradients=subject.modes.grad and any(_NO_GRADIENTS in str(warning.message) for warning in caught),
            sizes_of_outputs=sizes_of_outputs,
            denominators=len(whole.denominators),
        )

    def _gradients(
        self, outputs: list[torch.Tensor], leaves: list[list[torch.Tensor]], layout: Layout, scale: float
    ) -> tuple[list[torch.Tensor | None], bool]:
        """Returns the folded gradients of the weights and the arguments in a random direction that depends only on the outputs' shapes.

        The second result says whether any weight has got several terms.
        """
        weights = [tensor for tensor in self._subject.state.tensors if tensor.requires_grad]
        generator = torch.Generator(self._subject.device).manual_seed(0)
        roots = [plain(tensor) for tensor in outputs if tensor.requires_grad]
        if not roots or not self._subject.modes.grad:
            return [], False
        # The directions have the same norm, so that a loss counts as much as the logits beside it.
        directions = [torch.randn(t.shape, generator=generator, device=generator.device).to(t) for t in roots]
        directions = [direction.mul_(scale / max(1, direction.numel()) ** 0.5) for direction in directions]
        terms: dict[int, list[torch.Tensor]] = collections.defaultdict(list)

        def fold(weight: torch.Tensor) -> None:
            gradient, weight.grad = weight.grad, None
            if gradient is not None:
                terms[id(weight)].append(_folded_gradient(gradient))

        with contextlib.ExitStack() as undo:
            for weight in weights:
                undo.enter_context(weight.register_post_accumulate_grad_hook(fold))
            # The guard covers one thread, so a GPU's backward pass must not run in autograd's own.
            with self._subject.guarding(), ConstantNoise(), torch.autograd.set_multithreading_enabled(False):
                torch.autograd.backward(roots, directions)
        gradients = [torch.stack(terms[id(weight)]).sum(0) if id(weight) in terms else None for weight in weights]
        for column, dim in zip(zip(*leaves, strict=True), layout, strict=True):
            found = [plain(torch.zeros_like(leaf) if leaf.grad is None else leaf.grad) for leaf in column if leaf.requires_grad]
            if found:
                gradients.append(_folded_gradient(sum(found[1:], found[0]) if dim is None else torch.cat(found, dim)))
        return gradients, any(len(own) > 1 for own in terms.values())

    def _compare(
        self,
        expected: list[torch.Tensor | None],
        actual: list[torch.Tensor | None],
        tolerance: float,
        with_other_rounding: Callable[[], list[torch.Tensor | None]] | None,
    ) -> None:
        """A deep network's rounding in 16 bits may exceed any fixed tolerance, so a difference there is compared with a measured one."""
        weights = [tensor for tensor in self._subject.state.tensors if tensor.requires_grad]
        norms = [0.0 if gradient is None else norm_of(gradient) for gradient in expected]
        scales = bias_scales([weight.shape for weight in weights], norms) if expected else []
        # A gradient that is 0 in theory consists of the rounding errors of the others.
        floor = 1e-4 * max(norms, default=0)
        names = {id(tensor): name for name, tensor in self._subject.module.named_parameters()}
        repeated: list[torch.Tensor | None] = []
        for place, (a, b, weight, scale) in enumerate(itertools.zip_longest(expected, actual, weights if expected else [], scales)):
            if a is None and b is None:
                continue
            if a is not None and b is not None:
                least = max(scale or 0, floor)
                if rounding_explains(a, b, tolerance, scale=least):
                    continue
                repeated = repeated or (with_other_rounding() if with_other_rounding else [])
                if repeated and rounding_explains(a, b, tolerance, scale=least, repeated=repeated[place]):
                    continue
            name = "an argument" if weight is None else names.get(id(weight), "a tensor")
            raise Doubt(f"its rows interact, because the gradient of {name} differs when it is computed in parts")


def probe(subject: Subject, arguments: Arguments, inputs: Sequence[torch.Tensor], rows: int) -> Part:
    """Computes a part with noise off, and folds its outputs."""
    with ConstantNoise():
        part = subject.compute(arguments, inputs, rows)
    return _with_folded_outputs(part)


def _with_folded_outputs(part: Part) -> Part:
    part.tensors, part.output, part.trace = list(map(folded, part.tensors)), None, None
    return part


def _folded_gradient(gradient: torch.Tensor) -> torch.Tensor:
    if gradient.layout != torch.strided:
        raise Doubt("it has sparse gradients")
    return folded(gradient)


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


@contextlib.contextmanager
def _with_fixed_statistics(layer: BatchNorm, device: torch.device) -> Iterator[None]:
    with replaced(layer, training=False), contextlib.ExitStack() as undo:
        if layer.running_mean is None:
            dtype = torch.get_default_dtype() if layer.weight is None else layer.weight.dtype
            for name, value in (("running_mean", 0), ("running_var", 1)):
                undo.callback(setattr, layer, name, None)
                setattr(layer, name, torch.full([layer.num_features], value, dtype=dtype, device=device))
        yield


def _without_shapes(form: list[object]) -> list[object]:
    return [item[:2] if isinstance(item, tuple) else item for item in form]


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
