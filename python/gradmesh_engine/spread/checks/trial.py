"""Computes a call whole and in parts on a trainer's copy, with noise off, and compares each output and each gradient."""

import contextlib
import itertools
import warnings
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import torch

from ...compat.patching import replaced
from ...compat.torch import BatchNorm
from ...compat.torch_calls import has_backward_hooks
from ...step.differences import bias_scales, norm_of, rounding_explains
from ...step.loss_check import tolerance_of
from ...step.noise import ConstantNoise
from ..copies.checksums import checksum_of
from ..copies.pickling import Arguments, like, plain
from ..copies.snapshot import refuse_change
from ..doubts import Doubt, describe_error
from .backward import Backward, describe_backward
from .dataflow import Is, Role, are_aligned, roles_of
from .part import Part, Subject
from .rows import Join, Layout, count_rows, cut, folded, join_output, layouts_for, sizes_for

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
class Verdict:
    layout: Layout
    sizes: list[int]
    joins: list[Join]
    backward: Backward
    tolerance: float
    uses_checkpoints: bool
    # Whether a reentrant checkpoint leaves its weights without gradients, which it may not do in a compiled module.
    drops_gradients: bool
    # The bytes of each output.
    sizes_of_outputs: list[int]


class Trial:
    """Finds out how a call can be divided. All failures are `Doubt`."""

    def __init__(self, subject: Subject, arguments: Arguments) -> None:
        self._subject = subject
        self._arguments = arguments
        # The parts of the last comparison, if they have been computed as a real call would.
        self._real_parts: list[Part] | None = None

    def run(self, shares: Sequence[float], layout: Layout | None) -> Verdict:
        """Without a `layout`, it tries the plausible ones."""
        tensors, subject = self._arguments.tensors, self._subject
        if subject.modes.grad and any(map(has_backward_hooks, (subject.module, *subject.state.modules))):
            raise Doubt("it has a backward hook, which must see the gradients of all rows")
        checksums = [checksum_of(tensor) for tensor in self._subject.state.tensors]
        doubts: list[Doubt] = []
        with self._without_blind_spots() as is_altered:
            for candidate in layouts_for(tensors) if layout is None else [layout]:
                sizes = [size for size in sizes_for(count_rows(tensors, candidate) or 0, shares) if size > 0]
                try:
                    verdict = self._try(candidate, sizes)
                    if verdict.backward.runs_user_code:
                        self._try(candidate, sizes, _LARGE_GRADIENT)
                    break
                except Doubt as doubt:
                    if doubt.may_pass:
                        raise
                    doubts.append(Doubt(str(doubt)))
                except Exception as error:
                    doubts.append(Doubt(f"its forward fails for a part of the rows ({describe_error(error)})"))
            else:
                raise next((d for d in doubts if "fails for" not in str(d)), doubts[0] if doubts else Doubt("it has only one row", True))
        if is_altered:
            self._real_parts = None
        if not all(map(torch.equal, checksums, map(checksum_of, self._subject.state.tensors))):
            refuse_change("a parameter or a buffer in place")
        return verdict

    def probe(self, layout: Layout, sizes: Sequence[int]) -> Iterator[Part]:
        """Computes each part as a real call would, but with noise off."""
        if self._real_parts is not None:
            yield from self._real_parts
            return
        for inputs, size in zip(self._leaves(layout, sizes), sizes, strict=True):
            with ConstantNoise():
                part = self._subject.compute(self._arguments, inputs, size)
            yield part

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
            layers = subject.batch_norms()
            for layer in layers:
                undo.enter_context(_with_fixed_statistics(layer, subject.device))
            subject.state.record()
            yield bool(zeros or layers)

    def _leaves(self, layout: Layout, sizes: Sequence[int]) -> list[list[torch.Tensor]]:
        with torch.no_grad():
            parts = cut(self._arguments.tensors, layout, sizes)
        given = self._arguments.tensors
        return [
            [like(t, plain(t).detach()).requires_grad_(old.requires_grad) for t, old in zip(part, given, strict=True)] for part in parts
        ]

    def _compute(self, layout: Layout, sizes: Sequence[int]) -> tuple[list[Part], list[list[torch.Tensor]]]:
        leaves = self._leaves(layout, sizes)
        with ConstantNoise():
            return [
                self._subject.compute(self._arguments, inputs, size, layout) for inputs, size in zip(leaves, sizes, strict=True)
            ], leaves

    def _try(self, layout: Layout, sizes: list[int], scale: float = 1) -> Verdict:
        # The whole comes first and is freed before the parts, so that the trial holds one batch's activations at a time.
        for attempt in range(2):
            with warnings.catch_warnings(record=True) as caught:
                warnings.filterwarnings("always", _NO_GRADIENTS)
                [whole], whole_leaves = self._compute(layout, [sum(sizes)])
            backward = describe_backward(whole.tensors, self._subject.state.tensors, whole_leaves[0], whole.trace.has_hooks)
            scale = min(scale, 64) if torch.float16 in whole.trace.types else scale
            expected = self._gradients(whole.tensors, whole_leaves, layout, scale)
            whole.tensors, whole.output = [tensor.detach() if tensor.grad_fn else tensor for tensor in whole.tensors], None
            parts, leaves = self._compute(layout, sizes)
            aligned = [part for part in parts if are_aligned(whole.trace.steps, part.trace.steps)]
            # A first call may fill the caches of a library.
            if aligned or attempt > 0:
                break
        if not aligned:
            raise Doubt("it runs other operators for a part than for the whole, as a loop over the rows does")
        roles = roles_of(whole.trace.steps, aligned[0].trace.steps, sum(sizes))
        if any(_without_shapes(part.form) != _without_shapes(whole.form) for part in parts):
            raise Doubt("it returns values other than tensors that depend on its rows")
        if any(len(part.denominators) != len(whole.denominators) for part in parts):
            raise Doubt("its parts average differently")
        is_on_gpu = self._subject.device.type != "cpu"
        tolerance = tolerance_for("output", whole.trace.types, is_on_gpu)
        joins, joined = [], []
        for place, (tensor, own) in enumerate(zip(whole.tensors, aligned[0].tensors, strict=True)):
            source = aligned[0].trace.source_of(own)
            role = Role(Is.CONSTANT) if source is None else roles[source[0]][source[1]]
            join, value = _fitting_join(place, plain(tensor), role, parts, sizes, tolerance)
            joins.append(join)
            joined.append(value)
        if all(join.how == "same" for join in joins):
            raise Doubt("none of its outputs depends on its rows")
        self._compare(expected, self._gradients(joined, leaves, layout, scale), tolerance_for("gradient", whole.trace.types, is_on_gpu))
        self._real_parts = parts
        drops_gradients = self._subject.modes.grad and any(_NO_GRADIENTS in str(warning.message) for warning in caught)
        return Verdict(
            layout,
            sizes,
            joins,
            backward,
            tolerance,
            whole.trace.uses_checkpoints,
            drops_gradients,
            [tensor.nbytes for tensor in whole.tensors],
        )

    def _gradients(
        self, outputs: list[torch.Tensor], leaves: list[list[torch.Tensor]], layout: Layout, scale: float
    ) -> list[torch.Tensor | None]:
        """Returns the folded gradients of the weights and the arguments in a random direction that depends only on the outputs' shapes."""
        weights = [tensor for tensor in self._subject.state.tensors if tensor.requires_grad]
        generator = torch.Generator(self._subject.device).manual_seed(0)
        roots = [plain(tensor) for tensor in outputs if tensor.requires_grad]
        if not roots or not self._subject.modes.grad:
            return []
        # The directions have the same norm, so that a loss counts as much as the logits beside it.
        directions = [torch.randn(t.shape, generator=generator, device=generator.device).to(t) / max(1, t.numel()) ** 0.5 for t in roots]
        try:
            with self._subject.guarding(), ConstantNoise():
                torch.autograd.backward(roots, [direction.mul_(scale) for direction in directions])
            gradients = [weight.grad for weight in weights]
            for column, dim in zip(zip(*leaves, strict=True), layout, strict=True):
                found = [plain(torch.zeros_like(leaf) if leaf.grad is None else leaf.grad) for leaf in column if leaf.requires_grad]
                if found:
                    gradients.append(sum(found[1:], found[0]) if dim is None else torch.cat(found, dim))
            if any(gradient is not None and gradient.layout != torch.strided for gradient in gradients):
                raise Doubt("it has sparse gradients")
            return [None if gradient is None else folded(gradient) for gradient in gradients]
        finally:
            for weight in weights:
                weight.grad = None

    def _compare(self, expected: list[torch.Tensor | None], actual: list[torch.Tensor | None], tolerance: float) -> None:
        weights = [tensor for tensor in self._subject.state.tensors if tensor.requires_grad]
        norms = [0.0 if gradient is None else norm_of(gradient) for gradient in expected]
        scales = bias_scales([weight.shape for weight in weights], norms) if expected else []
        # A gradient that is 0 in theory consists of the rounding errors of the others.
        floor = 1e-4 * max(norms, default=0)
        names = {id(tensor): name for name, tensor in self._subject.module.named_parameters()}
        for a, b, weight, scale in itertools.zip_longest(expected, actual, weights if expected else [], scales):
            if a is None and b is None:
                continue
            if a is None or b is None or not rounding_explains(a, b, tolerance, scale=max(scale or 0, floor)):
                name = "an argument" if weight is None else names.get(id(weight), "a tensor")
                raise Doubt(f"its rows interact, because the gradient of {name} differs when it is computed in parts")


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
        if values.shape == whole.shape and (
            torch.equal(values, whole) if is_exact else rounding_explains(whole.detach(), values, tolerance)
        ):
            fitting.append((join, joined))
    if len(fitting) > 1:
        raise Doubt("the order of its flattened rows cannot be told", may_pass=True)
    if not fitting:
        raise Doubt("its rows interact, because its output differs when it is computed in parts")
    return fitting[0]
