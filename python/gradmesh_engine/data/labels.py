"""Finds out how the labels of sequences relate to the inputs, and how a loss uses them."""

from collections.abc import Callable
from dataclasses import replace

import torch
from torch.nn import functional

from .batches import Batch, tensors_in
from .weighting import IGNORED, is_index, shifted

# A causal model may still show this much of a later token's effect, because of rounding.
_CAUSAL_TOLERANCE = 0.01


def input_with_labels(batch: Batch, ahead: int = 0) -> torch.Tensor | None:
    """Returns the input whose tokens equal the labels. With `ahead=1`, each label must equal the next token instead."""
    target = batch.target
    if not is_index(target) or target.ndim != 2:
        return None
    labels = target[:, : target.shape[1] - ahead]
    counted = labels >= 0
    for tokens in tensors_in([batch.args, batch.kwargs]):
        if is_index(tokens) and tokens.shape == target.shape and counted.any() and (tokens[:, ahead:] == labels)[counted].all():
            return tokens
    return None


def has_next_tokens(batch: Batch) -> bool:
    """Whether the data has shifted the labels already."""
    return input_with_labels(batch) is None and input_with_labels(batch, ahead=1) is not None


def is_causal(batch: Batch, tokens: torch.Tensor, scores_of: Callable[[Batch], torch.Tensor | None]) -> bool:
    """Whether another token changes the scores of the position after it, but not those of the position before it.

    `tokens` is one of the batch's inputs, and `scores_of` must be deterministic and return [batch, positions, classes].
    """
    scores = scores_of(batch)
    if scores is None or scores.ndim != 3 or scores.shape[:2] != tokens.shape or tokens.shape[1] < 3:
        return False
    row = int((batch.target >= 0).sum(1).argmax())
    labelled = (batch.target[row] >= 0).nonzero().flatten()
    # Either end of a sequence may be padding, which has no effect at all.
    for near in (labelled[0] + 1, labelled[-1] - 1):
        at = int(near.clamp(1, tokens.shape[1] - 2))
        other = tokens.clone()
        other[row, at] = tokens.max() if tokens[row, at] != tokens.max() else tokens.min()
        args = [other if value is tokens else value for value in batch.args]
        kwargs = {name: other if value is tokens else value for name, value in batch.kwargs.items()}
        changed = scores_of(replace(batch, args=args, kwargs=kwargs))
        assert changed is not None
        before, after = ((changed[row, i] - scores[row, i]).nan_to_num().float().norm() for i in (at - 1, at + 1))
        if before < _CAUSAL_TOLERANCE * after:
            return True
    return False


def find_shift(loss: float, scores: torch.Tensor, target: torch.Tensor) -> int:
    """Returns the shift with which the cross-entropy of the scores equals `loss`, or -1 if there is none."""
    errors = []
    for shift in (0, 1):
        labels = shifted(target.masked_fill(target < 0, IGNORED), shift).flatten()
        # `CrossEntropyCalls` would take a mean for the module's own.
        total = functional.cross_entropy(scores.flatten(0, 1), labels, reduction="sum")
        errors.append(abs(float(total / (labels != IGNORED).sum()) - loss))
    fitting = [shift for shift in (0, 1) if errors[shift] <= 1e-4 * abs(loss)]
    return min(fitting, key=errors.__getitem__, default=-1)
