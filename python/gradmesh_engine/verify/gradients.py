"""Lets a run continue with the gradients of another one.

Optimizers such as Adam amplify rounding errors until they look like mistakes. With the same gradients, all else must be equal.
"""

import math
from collections.abc import Sequence

import torch

from ..step.differences import bias_scales

# One tensor's gradient may differ this many times as much as all together.
_TENSOR_FACTOR = 3
# A gradient below this share of all gradients' norm may consist of rounding errors, so it counts as if it had that share.
_MIN_SHARE = 1e-3


def follow_gradients(parameters: Sequence[torch.Tensor], gradients: Sequence[torch.Tensor | None], tolerance: float) -> tuple[float, int]:
    """Replaces the parameters' gradients. Returns the relative size of that change, and the index of the one that has changed most.

    If all together are within the `tolerance`, but a single one is not, it returns the change of that one.
    """
    changes = [_replace(parameter, gradient) for parameter, gradient in zip(parameters, gradients, strict=True)]
    distance = math.hypot(*(change for change, _ in changes))
    norm = math.hypot(*(size for _, size in changes))
    worst = max(range(len(changes)), key=lambda index: changes[index][0], default=0)
    if not 0 < distance < math.inf or distance > tolerance * norm:
        return distance / norm if 0 < distance < math.inf else distance, worst
    scales = bias_scales([parameter.shape for parameter in parameters], [size for _, size in changes])
    errors = [change / max(size, scale, _MIN_SHARE * norm) for (change, size), scale in zip(changes, scales, strict=True)]
    return (max(errors), errors.index(max(errors))) if max(errors) > _TENSOR_FACTOR * tolerance else (distance / norm, worst)


def gradient_norm(gradients: Sequence[torch.Tensor | None]) -> float:
    return math.hypot(*(float(gradient.to_dense().abs().float().norm()) for gradient in gradients if gradient is not None))


def _replace(parameter: torch.Tensor, expected: torch.Tensor | None) -> tuple[float, float]:
    """Returns the norm of the change, and the larger of the two norms."""
    actual = parameter.grad
    if expected is None:
        parameter.grad = None
    else:
        parameter.grad = expected.to(parameter) if expected.is_sparse else torch.empty_like(parameter).copy_(expected)
    old, new = ((parameter.new_zeros(()) if gradient is None else gradient.to_dense()).float() for gradient in (actual, parameter.grad))
    if not (old.isfinite().all() and new.isfinite().all()):
        # Whether a scaled loss overflows depends on the division of the batch, and the script skips such a step.
        return (0, 0) if not new.isfinite().all() else (math.inf, 0)
    return float((old - new).norm()), max(float(old.norm()), float(new.norm()))
