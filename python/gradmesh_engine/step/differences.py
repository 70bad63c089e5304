"""Says whether rounding explains the difference between two computations of one tensor's gradient."""

import math
from collections.abc import Sequence

import torch

# Where the terms of a sum cancel, its rounding errors follow those terms. They are this much smaller than the tolerance allows for.
_CANCELLED_SHARE = 1e-2
# Rounding that was measured counts so many times. A few values can come out close by chance, so they get the second factor.
_FACTOR, _FACTOR_OF_FEW = 4, 16
_FEW_VALUES = 16
# A gradient that other rounding changes by this share consists of rounding errors.
_UNSTABLE_SHARE = 1e-2


def rounding_explains(
    expected: torch.Tensor,
    actual: torch.Tensor,
    tolerance: float,
    *,
    scale: float = 0.0,
    repeated: torch.Tensor | None = None,
    total: float = 0.0,
) -> bool:
    """Returns whether two gradients of one tensor differ only by rounding, however small they are beside those of other tensors.

    Some gradients are 0 in theory and consist of rounding errors, as that of an attention's key bias does. `scale` covers the usual
    ones. If the answer is still no, compute the gradient once more with slightly other weights, and ask again with `repeated`.

    Args:
        expected: The gradient of the whole batch. Values that are not finite must be so in `actual` too.
        actual: The sum of the gradients of its parts.
        tolerance: The relative difference that the device and the types explain, from `loss_check.tolerance_of`.
        scale: The norm to which `tolerance` applies if that of `expected` is smaller, such as a result of `bias_scales`.
        repeated: The gradient of the whole batch under `rounding.rounding_differently`.
        total: The norm of all gradients together. It counts only if `repeated` shows that this one consists of rounding errors.
    """
    if expected.shape != actual.shape:
        return False
    expected, actual = expected.to_dense(), actual.to_dense()
    is_finite = expected.isfinite()
    if not torch.equal(is_finite, actual.isfinite()):
        return False
    size, difference = norm_of(expected), norm_of(actual - expected)
    allowed = tolerance * max(size, scale)
    if difference <= allowed or repeated is None:
        return difference <= allowed
    rounding = norm_of(repeated.to_dense() - expected)
    # Rounding errors have few bits, so they may well repeat exactly.
    if rounding == 0 or rounding >= _UNSTABLE_SHARE * size:
        allowed += tolerance * _CANCELLED_SHARE * total
    return difference <= allowed + rounding * (_FACTOR if int(expected.count_nonzero()) >= _FEW_VALUES else _FACTOR_OF_FEW)


def bias_scales(shapes: Sequence[Sequence[int]], norms: Sequence[float]) -> list[float]:
    """Returns a `scale` for each of a model's parameters, given their shapes and the norms of their gradients in the model's order.

    The gradient of a bias sums the same terms as that of the weight before it, which thus shows how large they are.
    """
    scales = [0.0] * len(shapes)
    for index in range(1, len(shapes)):
        if len(shapes[index]) == 1 and shapes[index][0] in shapes[index - 1] and math.isfinite(norms[index - 1]):
            scales[index] = _CANCELLED_SHARE * norms[index - 1]
    return scales


def norm_of(values: torch.Tensor) -> float:
    """Returns the norm of the finite values. The squares of a small gradient would vanish in its own type."""
    values = torch.view_as_real(values) if values.is_complex() else values
    return float(torch.linalg.vector_norm(values.nan_to_num(0, 0, 0), dtype=torch.float64))
