"""Batch normalization in a part, with the statistics of all rows.

In the forward pass, the parts combine each layer's mean and variance. In the backward pass, they add up the gradients of its weight and its
bias, from which that of its input follows. A layer here is one call of the function, and its number is its place among those.
"""

import contextlib
import threading
import weakref
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import torch

from ...compat.torch_calls import unobserved
from ...compat.torch_normalization import (
    Normalization,
    batch_norm_backward,
    intercepting_batch_norm,
    plain_batch_norm,
    wrapping_checkpoints,
)
from ..copies.pickling import like, plain
from ..doubts import Doubt


class Moments(NamedTuple):
    """The mean and the biased variance of each channel, over so many values."""

    mean: torch.Tensor
    var: torch.Tensor
    size: float

    def as_vector(self) -> torch.Tensor:
        return torch.cat([torch.cat([self.mean, self.var]).cpu(), torch.tensor([self.size], dtype=torch.float64, device="cpu")])

    def combined(self, vectors: torch.Tensor) -> Moments:
        """Takes a row of `as_vector` for each part, this one included."""
        sizes = vectors[:, -1]
        size = float(sizes.sum())
        shares, (means, variances) = sizes / size, vectors[:, :-1].chunk(2, 1)
        mean = shares @ means
        both = torch.stack([mean, shares @ (means - mean).square_().add_(variances)]).to(self.mean)
        return Moments(both[0], both[1], size)


class Sums:
    """How a part learns about the other rows. By default there are none, and the statistics count as constants."""

    # Whether something else computes the present backward pass.
    is_bypassed = False

    def moments(self, layer: int, own: Moments) -> Moments:
        return own

    def gradients(self, layer: int, own: torch.Tensor) -> torch.Tensor | None:
        """Takes the gradients of the weight and of the bias in two rows, and returns those of all parts."""
        return None


class KnownSums(Sums):
    """Those of an earlier computation of the same call. With them, the parts do not depend on each other."""

    def __init__(self, moments: Sequence[Moments], gradients: dict[int, torch.Tensor] | None = None) -> None:
        self._moments, self._gradients = moments, gradients or {}
        # The number of values that the parts have brought to each layer.
        self.sizes = [0.0] * len(moments)

    def moments(self, layer: int, own: Moments) -> Moments:
        if layer >= len(self._moments) or own.mean.shape != self._moments[layer].mean.shape:
            raise Doubt("its batch normalization has other layers or channels for a part than for the whole")
        self.sizes[layer] += own.size
        return self._moments[layer]

    def gradients(self, layer: int, own: torch.Tensor) -> torch.Tensor | None:
        return self._gradients.get(layer)

    def check_sizes(self) -> None:
        if self.sizes != [moments.size for moments in self._moments]:
            raise Doubt("its batch normalization gets a tensor without rows")


class Normalizer:
    """The layers of one part. It changes no running statistics before `commit`."""

    def __init__(self, sums: Sums) -> None:
        self.sums = sums
        self.moments: list[Moments] = []
        self.nodes: dict[int, weakref.ref[Any]] = {}
        self.is_running = self._is_committed = False
        self._updates: list[tuple[Normalization, Moments]] = []

    @contextlib.contextmanager
    def running(self, note_update: Callable[[torch.Tensor], None] | None = None) -> Iterator[None]:
        """Encloses the forward pass. `note_update` gets each running statistic that plain PyTorch would have changed by now."""
        self.is_running = True
        try:
            with self._from_layer(0, note_update):
                yield
        finally:
            self.is_running = False

    def commit(self) -> None:
        """Updates the running statistics. A checkpoint's repetition then does so again, as it does under plain Python."""
        self._is_committed = True
        while self._updates:
            update_statistics(*self._updates.pop(0))

    def find_moments(self, layer: int, x: torch.Tensor) -> Moments:
        with unobserved():
            if layer == len(self.moments):
                self.moments.append(self.sums.moments(layer, moments_of(x)))
            return self.moments[layer]

    @contextlib.contextmanager
    def _from_layer(self, layer: int, note_update: Callable[[torch.Tensor], None] | None = None) -> Iterator[None]:
        thread, is_first = threading.get_ident(), self.is_running

        def normalize(given: Normalization) -> torch.Tensor | None:
            nonlocal layer
            if threading.get_ident() != thread:
                return None
            moments = self.find_moments(layer, plain(given.x))
            result = _normalize(plain(given.x), given.weight, given.bias, self, layer, given.eps)
            if is_first and result.grad_fn is not None:
                self.nodes[layer] = weakref.ref(result.grad_fn)
            if given.running_mean is not None and given.running_var is not None:
                if self._is_committed:
                    update_statistics(given, moments)
                elif is_first:
                    self._updates.append((given._replace(x=moments.mean), moments))
                for statistic in (given.running_mean, given.running_var) if note_update else ():
                    note_update(statistic)  # type: ignore[misc]
            layer += 1
            return like(given.x, result)

        def repeating(function: Callable[..., Any]) -> Callable[..., Any]:
            first = layer

            def repeat(*args: Any, **kwargs: Any) -> Any:
                with contextlib.nullcontext() if is_active else self._from_layer(first):
                    return function(*args, **kwargs)

            return repeat

        is_active = True
        try:
            with intercepting_batch_norm(normalize), wrapping_checkpoints(repeating):
                yield
        finally:
            is_active = False


def moments_of(x: torch.Tensor) -> Moments:
    kind = torch.promote_types(x.dtype, torch.float32)
    if x.numel() == 0:
        raise Doubt("a part has nothing to normalize", may_pass=True)
    # The type of these two decides that of the results.
    unused = [x.new_zeros(x.shape[1], dtype=kind) for _ in range(2)] if x.dtype != kind else [None, None]
    mean, var = torch.batch_norm_update_stats(x, unused[0], unused[1], 0.0)
    return Moments(mean, var, x.numel() / x.shape[1])


def update_statistics(given: Normalization, moments: Moments) -> None:
    """Autograd does not notice, as with PyTorch's own layer."""
    assert given.running_mean is not None and given.running_var is not None
    with unobserved():
        unbiased = moments.var * (moments.size / max(1, moments.size - 1))
        for statistic, value in ((given.running_mean.data, moments.mean), (given.running_var.data, unbiased)):
            statistic.lerp_(value.to(statistic.dtype), given.momentum)


def own_gradients(gradient: torch.Tensor, x: torch.Tensor, scale: torch.Tensor, moments: Moments, eps: float, of_input: bool) -> Any:
    """Returns the gradients of the input, the weight and the bias if the statistics are constants."""
    mean, var, _ = moments
    return batch_norm_backward(gradient, x, scale, mean, var, mean, (var + eps).rsqrt_(), False, eps, [of_input, True, True])


class _Normalize(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x: torch.Tensor, weight: Any, bias: Any, normalizer: Normalizer, layer: int, eps: float) -> Any:
        ctx.normalizer, ctx.layer, ctx.eps = normalizer, layer, eps
        ctx.save_for_backward(x, weight)
        ctx.set_materialize_grads(False)
        mean, var, _ = normalizer.moments[layer]
        weight, bias = (tensor if tensor is None else tensor.to(mean.dtype) for tensor in (weight, bias))
        return plain_batch_norm(x, weight, bias, mean, var, False, 0.0, eps, torch.backends.cudnn.enabled)

    @staticmethod
    def backward(ctx: Any, *gradients: torch.Tensor | None) -> Any:
        [gradient], normalizer, (x, weight), needed = gradients, ctx.normalizer, ctx.saved_tensors, ctx.needs_input_grad
        if normalizer.is_running:
            raise Doubt("its forward takes a gradient through batch normalization")
        if gradient is None or normalizer.sums.is_bypassed:
            return (None,) * 6
        moments = mean, var, size = normalizer.moments[ctx.layer]
        scale = torch.ones_like(mean) if weight is None else weight.to(mean.dtype)
        of_input, of_weight, of_bias = own_gradients(gradient, x, scale, moments, ctx.eps, needed[0])
        total = normalizer.sums.gradients(ctx.layer, torch.stack([of_weight, of_bias])) if needed[0] else None
        if total is not None:
            # What reaches the input through the mean and the variance has the form of the layer itself.
            slope, offset = total * (scale * (var + ctx.eps).rsqrt_()).div_(-size)
            of_input += plain_batch_norm(x, slope, offset, mean, var, False, 0.0, ctx.eps, torch.backends.cudnn.enabled)
        return of_input, of_weight if needed[1] else None, of_bias if needed[2] else None, None, None, None


_normalize: Callable[..., torch.Tensor] = _Normalize.apply
