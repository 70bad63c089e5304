"""Says how much padding a device must be spared before sorting by length pays."""

import math

import torch
from torch import nn

from ..data.lengths import Sorting

# Typical nanoseconds: of a token for each weight that multiplies it on a CPU, and of a pass for each trained value and for each tensor.
# Measured times would give a run other parts, and so other bits, whenever it is repeated.
_CPU_TOKEN_NS = 0.08
_VALUE_NS = {"cpu": 2.0, "gpu": 0.015}
_TENSOR_NS = {"cpu": 1e5, "gpu": 2e5}
# A GPU counts with the peak of its 16-bit arithmetic: these operations of a multiprocessor in a cycle, by the major compute capability,
# at 2 GHz. Sorting that pays at that speed pays all the more at a lower one. An unknown GPU counts as the fastest.
_OPERATIONS_PER_CYCLE = {6: 512, 7: 1024, 8: 2048, 9: 4096, 12: 2048}
_MOST_OPERATIONS, _CYCLES_PER_NS = 8192, 2
# A pass only reads a frozen value.
_FROZEN_SHARE = 0.4


def token_costs(model: nn.Module, device: torch.device) -> Sorting | None:
    """Estimates the fixed costs of a pass in tokens. Returns None if fewer tokens cannot pay."""
    parameters = list(model.parameters())
    layers = [layer for layer in model.modules() if not isinstance(layer, nn.Embedding | nn.EmbeddingBag)]
    weights = sum({id(own): own.numel() for layer in layers for own in layer.parameters(recurse=False)}.values())
    trained = sum(own.numel() for own in parameters if own.requires_grad)
    if weights == 0:
        return None
    values = trained + _FROZEN_SHARE * max(0, weights - trained)
    if device.type == "cpu":
        threads = torch.get_num_threads()
        # More threads speed up arithmetic more than the access to memory.
        fixed_ns = _TENSOR_NS["cpu"] * len(parameters) + _VALUE_NS["cpu"] * values / math.sqrt(threads)
        return Sorting(fixed_ns / (_CPU_TOKEN_NS * weights / threads))
    if device.type != "cuda":
        return None
    gpu = torch.cuda.get_device_properties(device)
    per_cycle = _MOST_OPERATIONS if torch.version.hip else _OPERATIONS_PER_CYCLE.get(gpu.major, _MOST_OPERATIONS)
    # A weight takes two operations in each pass, and two more for its own gradient.
    token_ns = (4 * weights + 2 * min(trained, weights)) / (gpu.multi_processor_count * per_cycle * _CYCLES_PER_NS)
    return Sorting(_VALUE_NS["gpu"] * values / token_ns, _TENSOR_NS["gpu"] * len(parameters) / token_ns)
