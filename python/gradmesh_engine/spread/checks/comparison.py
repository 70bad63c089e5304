"""Compares the gradients of two computations of a call, and says what rounding explains."""

import collections
import contextlib
import itertools
from collections.abc import Callable

import torch

from ...step.differences import bias_scales, norm_of, rounding_explains
from ...step.loss_check import tolerance_of
from ...step.noise import ConstantNoise
from ..copies.pickling import plain
from ..doubts import Doubt
from .part import Subject
from .rows import Layout, folded

_DOUBLE_TOLERANCE = 1e-9
# The gradients of a trial come from random directions, in which one activation that rounds to the other side of 0 shows more than usual.
_GRADIENT_FACTOR = 10


def tolerance_for(subject: str, types: set[torch.dtype], is_on_gpu: bool) -> float:
    """Returns the relative difference that rounding explains in an "output" or a "gradient", if a call has computed with these types."""
    has_half = bool(types & {torch.float16, torch.bfloat16})
    if not (has_half or types & {torch.float32, torch.complex64}):
        return _DOUBLE_TOLERANCE
    tolerance = tolerance_of("gradient", is_on_gpu, has_half)
    return min(0.2, tolerance * _GRADIENT_FACTOR) if subject == "gradient" else tolerance


def gradients_of(
    subject: Subject, outputs: list[torch.Tensor], leaves: list[list[torch.Tensor]], layout: Layout, scale: float | None
) -> tuple[list[torch.Tensor | None], bool]:
    """Returns the folded gradients of the weights and the arguments in a random direction that depends only on the outputs' shapes.

    The second result says whether any weight has got several terms. Without a `scale`, there are no gradients.
    """
    weights = [tensor for tensor in subject.state.tensors if tensor.requires_grad]
    generator = torch.Generator(subject.device).manual_seed(0)
    roots = [plain(tensor) for tensor in outputs if tensor.requires_grad]
    if not roots or not subject.modes.grad or scale is None:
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
        # A checkpoint counts its batches again.
        undo.enter_context(subject.statistics().restoring())
        with subject.guarding(), ConstantNoise(), torch.autograd.set_multithreading_enabled(False):
            torch.autograd.backward(roots, directions)
    gradients = [torch.stack(terms[id(weight)]).sum(0) if id(weight) in terms else None for weight in weights]
    for column, dim in zip(zip(*leaves, strict=True), layout, strict=True):
        found = [plain(torch.zeros_like(leaf) if leaf.grad is None else leaf.grad) for leaf in column if leaf.requires_grad]
        if found:
            gradients.append(_folded_gradient(sum(found[1:], found[0]) if dim is None else torch.cat(found, dim)))
    return gradients, any(len(own) > 1 for own in terms.values())


def compare_gradients(
    subject: Subject,
    expected: list[torch.Tensor | None],
    actual: list[torch.Tensor | None],
    tolerance: float,
    with_other_rounding: Callable[[], list[torch.Tensor | None]] | None,
) -> None:
    """A deep network's rounding in 16 bits may exceed any fixed tolerance, so a difference there is compared with a measured one."""
    weights = [tensor for tensor in subject.state.tensors if tensor.requires_grad]
    norms = [0.0 if gradient is None else norm_of(gradient) for gradient in expected]
    scales = bias_scales([weight.shape for weight in weights], norms) if expected else []
    # A gradient that is 0 in theory consists of the rounding errors of the others.
    floor = 1e-4 * max(norms, default=0)
    names = {id(tensor): name for name, tensor in subject.module.named_parameters()}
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


def _folded_gradient(gradient: torch.Tensor) -> torch.Tensor:
    if gradient.layout != torch.strided:
        raise Doubt("it has sparse gradients")
    return folded(gradient)


def without_shapes(form: list[object]) -> list[object]:
    return [item[:2] if isinstance(item, tuple) else item for item in form]
