"""Batch normalization over the batches of all trainers."""

from collections.abc import Callable
from functools import partial
from typing import Any, Literal

import torch
from torch import nn

from ..compat.torch import BatchNorm
from ..errors import UsageError

Allreduce = Callable[[torch.Tensor], torch.Tensor]


class _Sum(torch.autograd.Function):
    """Sums over all ranks. The job's loss is the sum of their losses, so the gradient is a sum over all ranks too."""

    @staticmethod
    def forward(context: Any, values: torch.Tensor, allreduce: Allreduce, loss_scale: float) -> torch.Tensor:
        context.allreduce, context.loss_scale = allreduce, loss_scale
        return allreduce(values)

    @staticmethod
    def backward(context: Any, gradient: torch.Tensor) -> tuple[torch.Tensor, None, None]:
        # The ranks may have different loss scales.
        return context.allreduce(gradient / context.loss_scale) * context.loss_scale, None, None


def can_synchronize(layer: nn.Module) -> bool:
    return type(layer).forward in (BatchNorm.forward, nn.SyncBatchNorm.forward)


def kind_of_batch_norm(model: nn.Module) -> Literal["plain", "synchronized"] | None:
    """Returns None if the module trains no batch normalization, or has one that cannot be synchronized."""
    layers = [module for module in model.modules() if isinstance(module, BatchNorm)]
    is_frozen = model.training and not any(layer.training for layer in layers)
    if not layers or is_frozen or not all(map(can_synchronize, layers)):
        return None
    return "synchronized" if any(isinstance(layer, nn.SyncBatchNorm) for layer in layers) else "plain"


class SyncBatchNorm:
    """Replaces the forward pass of a module's batch normalization layers. They work as usual while `allreduce` is None."""

    def __init__(self, model: nn.Module) -> None:
        self.allreduce: Allreduce | None = None
        self.loss_scale = 1.0
        self.layers = [module for module in model.modules() if isinstance(module, BatchNorm)]
        for layer in self.layers:
            if not can_synchronize(layer):
                raise UsageError(f"--sync-batch-norm cannot replace {type(layer).__name__}, which has its own forward(); remove the flag")
        self._forwards = [partial(self._forward, layer, layer.forward) for layer in self.layers]
        self.install()

    def install(self) -> None:
        for layer, forward in zip(self.layers, self._forwards, strict=True):
            vars(layer)["forward"] = forward

    def remove(self) -> None:
        """Leaves nothing on the layers, so that the module can be copied or pickled."""
        for layer in self.layers:
            vars(layer).pop("forward", None)

    def _forward(self, layer: BatchNorm, usual: Callable[[torch.Tensor], torch.Tensor], x: torch.Tensor) -> torch.Tensor:
        if self.allreduce is None or not layer.training:
            return usual(x)
        channels = x.shape[1]
        dtype = torch.promote_types(x.dtype, torch.float32)
        variance, mean = (moment.double() for moment in torch.var_mean(x.to(dtype), [0, *range(2, x.ndim)], correction=0))
        own = torch.cat([mean, variance + mean * mean, mean.new_ones(1)]) * (x.numel() // channels)
        summed = _Sum.apply(own, self.allreduce, self.loss_scale)  # type: ignore[no-untyped-call]
        sums, squares, count = summed.split([channels, channels, 1])
        mean = sums / count
        variance = (squares / count - mean * mean).clamp(min=0)
        if layer.track_running_stats:
            assert layer.num_batches_tracked is not None and layer.running_mean is not None and layer.running_var is not None
            with torch.no_grad():
                layer.num_batches_tracked.add_(1)
                momentum = 1 / layer.num_batches_tracked.item() if layer.momentum is None else layer.momentum
                layer.running_mean.lerp_(mean.to(layer.running_mean), momentum)
                layer.running_var.lerp_((variance * count / (count - 1).clamp(min=1)).to(layer.running_var), momentum)
        shape = [channels] + [1] * (x.ndim - 2)
        scale = torch.rsqrt(variance + layer.eps).to(dtype).view(shape)
        centered = x - mean.to(dtype).view(shape)
        y = torch.addcmul(layer.bias.view(shape), centered, scale * layer.weight.view(shape)) if layer.affine else centered * scale
        return y.to(x.dtype)
