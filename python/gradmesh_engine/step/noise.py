"""Makes a computation independent of random numbers, which otherwise depend on the size of the batch."""

from collections.abc import Sequence
from typing import Any

import torch

from ..compat.torch import argument_names
from ..compat.torch_tensors import DispatchMode

# What replaces the result of each random operator. A dropout keeps everything, and a normal value is not 0, which would hide its scale.
_CONSTANTS = {"bernoulli": 1, "rand": 0.5, "rand_like": 0.5, "randn": 0.5, "randn_like": 0.5, "exponential": 1}
_DROPOUT_ARGUMENTS = ("dropout_p", "dropout")


class ConstantNoise(DispatchMode):
    """While it is active, PyTorch's random operators give constants. It also applies in the backward pass."""

    supports_higher_order_operators = True

    def __init__(self) -> None:
        super().__init__()
        # Whether any noise was replaced, and whether some could not be.
        self.has_noise = self.is_random = False
        # Whether any result had only 16 bits.
        self.has_half = False

    def __torch_dispatch__(self, operator: Any, _types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None) -> Any:
        name = operator.__name__.partition(".")[0].rstrip("_")
        is_random = torch.Tag.nondeterministic_seeded in getattr(operator, "tags", ())
        if not is_random and not ("attention" in name and name.endswith("backward") and hasattr(operator, "tags")):
            result = operator(*args, **kwargs or {})
            self.has_half |= isinstance(result, torch.Tensor) and result.dtype in (torch.float16, torch.bfloat16)
            return result
        names = argument_names(operator)
        arguments = dict(zip(names, args, strict=False)) | (kwargs or {})
        dropouts = [key for key in _DROPOUT_ARGUMENTS if key in names]
        if dropouts:
            self.has_noise |= any(arguments.get(key) for key in dropouts)
            return operator(**arguments | dict.fromkeys(dropouts, 0.0))
        return self._replace(name, operator(*args, **kwargs or {}), arguments)

    def _replace(self, name: str, result: Any, arguments: dict[str, Any]) -> Any:
        if name == "native_dropout":
            self.has_noise = True
            scale = 1 / (1 - arguments["p"]) if arguments["p"] < 1 else 0
            return arguments["input"] * scale, result[1].fill_(True)
        # With the same seed, a single number is the same for any batch. A permutation makes samples interact, which the check must see.
        if name == "randperm" or (isinstance(result, torch.Tensor) and result.ndim == 0):
            return result
        constant = _constant_for(name, arguments)
        if constant is None:
            self.is_random = True
            return result
        self.has_noise = True
        return result.copy_(constant) if isinstance(constant, torch.Tensor) else result.fill_(constant)


def _constant_for(name: str, arguments: dict[str, Any]) -> Any:
    if name == "uniform":
        return (arguments.get("from", 0) + arguments.get("to", 1)) / 2
    if name == "normal":
        return arguments.get("mean", 0) + 0.5 * arguments.get("std", 1)
    if name in ("randint", "randint_like"):
        return (arguments.get("low", 0) + arguments["high"]) // 2
    return _CONSTANTS.get(name)
