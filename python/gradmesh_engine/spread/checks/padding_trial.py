"""Finds out whether the padding of a call's rows has any effect on its outputs and gradients."""

import contextlib
import dataclasses
import itertools
from collections.abc import Sequence

import torch

from ...step.differences import rounding_explains
from ...step.noise import ConstantNoise
from ..copies.arguments import Arguments
from ..copies.pickling import is_subclass
from ..doubts import Doubt
from .comparison import compare_gradients, gradients_of, tolerance_for, without_shapes
from .padding import MARGIN, Padding, paddings_in
from .part import Subject
from .rows import Join, Layout, folded
from .trace import operators_in

_PADDED_ROWS = 4


def try_padding(subject: Subject, arguments: Arguments, layout: Layout, joins: Sequence[Join]) -> tuple[Padding | None, bool]:
    """Returns the padding that has no effect, and whether the rows have had any that might."""
    candidates = list(paddings_in(arguments.tensors, layout))
    for padding in candidates:
        # Any failure only means that the parts keep their padding.
        with contextlib.suppress(Doubt, Exception):
            if _ignores(subject, arguments, padding, layout, joins):
                return padding, True
    return None, bool(candidates)


def _ignores(original: Subject, arguments: Arguments, padding: Padding, layout: Layout, joins: Sequence[Join]) -> bool:
    """Compares the shortest rows with all of their padding, and with as little as a part may have. It fills `padding.dims`."""
    given = arguments.tensors
    lengths, width = padding.lengths_of(given), padding.width_of(given) or 0
    rows = sorted((row for row, length in enumerate(lengths) if length + MARGIN + 1 < width), key=lengths.__getitem__)[:_PADDED_ROWS]
    rows *= 2 if len(rows) == 1 else 1
    # Autocast's rounding would hide a small effect.
    subject = dataclasses.replace(original, modes=dataclasses.replace(original.modes, autocast=None))
    widths, parts, leaves = (lengths[rows[-1]] + MARGIN, width), [], []
    for positions in widths:
        with torch.no_grad():
            inputs = padding.take(given, layout, rows, positions)
        leaves.append([tensor.requires_grad_(old.requires_grad) for tensor, old in zip(inputs, given, strict=True)])
        with ConstantNoise():
            parts.append(subject.compute(arguments, leaves[-1], len(rows), layout))
    short, long = parts
    places = [place for join in joins for place in join.denominators if place >= 0]
    facts = [(part.summary.factors, [part.denominators[place] for place in places], without_shapes(part.form)) for part in parts]
    if repr(facts[0]) != repr(facts[1]) or short.changes.has_written or long.changes.has_written:
        return False
    outputs: list[list[torch.Tensor]] = [[], []]
    is_real = torch.arange(widths[0], device="cpu") < torch.tensor([lengths[row] for row in rows], device="cpu")[:, None]
    for join, a, b in zip(joins, short.tensors, long.tensors, strict=True):
        dims = [dim for dim, (x, y) in enumerate(zip(a.shape, b.shape, strict=True)) if x != y]
        if any(b.shape[dim] - a.shape[dim] != width - widths[0] for dim in dims) or is_subclass(a):
            return False
        padding.dims.append([] if join.how == "argument" else dims)
        if join.how == "rows" and a.shape[join.dim] == len(rows) and [b.shape[dim] for dim in dims] == [width]:
            mask = (is_real.flip(1) if padding.is_left else is_real).to(a.device)
            a, b = (padding.narrowed(t, widths[0], dims[0]).movedim((join.dim, dims[0]), (0, 1))[mask] for t in (a, b))
        # The script gets any other output with positions only from a whole call.
        for own, tensor in zip(outputs, (a, b), strict=True) if a.shape == b.shape else ():
            own.append(tensor)
    assert short.trace is not None and long.trace is not None
    names = itertools.zip_longest(*([step.name for step in trace.steps] for trace in (short.trace, long.trace)))
    if {(a, b) for a, b in names if a != b} == {("slice", "alias")}:
        padding.synonyms = [operators_in(part.summary.signature) for part in parts]
    types, is_on_gpu = long.trace.types, subject.device.type != "cpu"
    if not all(rounding_explains(folded(b), folded(a), tolerance_for("output", types, is_on_gpu)) for a, b in zip(*outputs, strict=True)):
        return False
    leaves[0] = [_with_gradient_at(padding, t, width) if place in padding.places else t for place, t in enumerate(leaves[0])]
    actual, expected = (gradients_of(subject, own, [inputs], layout, 1)[0] for own, inputs in zip(outputs, leaves, strict=True))
    compare_gradients(subject, expected, actual, tolerance_for("gradient", types, is_on_gpu), None)
    return bool(outputs[0])


def _with_gradient_at(padding: Padding, leaf: torch.Tensor, width: int) -> torch.Tensor:
    """Returns a wider leaf, which gets the gradient of a trimmed one, with zeros for the rest."""
    wide = leaf.new_zeros(len(leaf), width, *leaf.shape[2:]).requires_grad_(leaf.requires_grad)

    def pass_on(gradient: torch.Tensor) -> None:
        wide.grad = torch.zeros_like(wide)
        padding.narrowed(wide.grad, leaf.shape[1]).copy_(gradient)

    if leaf.requires_grad:
        leaf.register_hook(pass_on)
    return wide
