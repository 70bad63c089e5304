"""Makes a computation independent of random numbers, which otherwise depend on the size of the batch."""

import functools
from collections.abc import Callable, Sequence
from typing import Any

import torch

from ..compat.torch import argument_names
from ..compat.torch_tensors import DispatchMode, written_tensors

# What replaces the result of each random operator. A dropout keeps everything, and a normal value is not 0, which would hide its scale.
_CONSTANTS = {"bernoulli": 1, "rand": 0.5, "rand_like": 0.5, "randn": 0.5, "randn_like": 0.5, "exponential": 1}
_DROPOUT_ARGUMENTS = ("dropout_p", "dropout")
_HALF_TYPES = (torch.float16, torch.bfloat16)


class ConstantNoise(DispatchMode):
    """While it is active, PyTorch's random operators give constants. It also applies in the backward pass."""

    supports_higher_order_operators = True

    def __init__(self) -> None:
        super().__init__()
        # Whether any noise was replaced, and whether some could not be.
        self.has_noise = self.is_random = False
        # Whether any random numbers were kept, even a single one, and whether a fused operator has run without its dropout.
        self.keeps_random = self.skips_dropout = False
        # The 16-bit types among the results, and the Python floats among the arguments.
        self.half_types: set[torch.dtype] = set()
        self.constants: set[float] = set()
        # It gets each tensor that an operator is about to change.
        self.before_write: Callable[[torch.Tensor], None] | None = None
        # Its owner notes here the addresses of the tensors that it has had to save.
        self.saved_addresses: set[int] = set()

    @property
    def has_half(self) -> bool:
        return bool(self.half_types)

    def __torch_dispatch__(self, operator: Any, _types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None) -> Any:
        name, has_noise, is_in_place = _kind_of(operator)
        self.constants.update([value for value in args if isinstance(value, float)])
        if self.before_write is not None and (is_in_place or "out" in (kwargs or ())):
            for tensor in written_tensors(operator, args, kwargs or {}):
                self.before_write(tensor)
        if not has_noise:
            result = operator(*args, **kwargs or {})
            if isinstance(result, torch.Tensor) and result.dtype in _HALF_TYPES:
                self.half_types.add(result.dtype)
            return result
        names = argument_names(operator)
        arguments = dict(zip(names, args, strict=False)) | (kwargs or {})
        dropouts = [key for key in _DROPOUT_ARGUMENTS if key in names]
        if dropouts:
            self.skips_dropout |= any(arguments.get(key) for key in dropouts)
            self.has_noise |= self.skips_dropout
            return operator(**arguments | dict.fromkeys(dropouts, 0.0))
        # Drawing a dropout's mask takes a CPU a quarter of a forward pass.
        is_overwritten = is_in_place and args[0].ndim > 0 and name in _CONSTANTS
        return self._replace(name, args[0] if is_overwritten else operator(*args, **kwargs or {}), arguments)

    def _replace(self, name: str, result: Any, arguments: dict[str, Any]) -> Any:
        if name == "native_dropout":
            self.has_noise = True
            scale = 1 / (1 - arguments["p"]) if arguments["p"] < 1 else 0
            return arguments["input"] * scale, result[1].fill_(True)
        # With the same seed, a single number is the same for any batch. A permutation makes samples interact, which the check must see.
        if name == "randperm" or (isinstance(result, torch.Tensor) and result.ndim == 0):
            self.keeps_random = True
            return result
        constant = _constant_for(name, arguments)
        if constant is None:
            self.is_random = self.keeps_random = True
            return result
        self.has_noise = True
        return result.copy_(constant) if isinstance(constant, torch.Tensor) else result.fill_(constant)


@functools.cache
def _kind_of(operator: Any) -> tuple[str, bool, bool]:
    """Returns an operator's name, whether its result may depend on random numbers, and whether it works in place."""
    name = operator.__name__.partition(".")[0]
    # cuDNN refuses to make that state without dropout, and keeps it for later steps.
    if not hasattr(operator, "tags") or name == "_cudnn_init_dropout_state":
        return name, False, False
    repeats_dropout = ("attention" in name and name.endswith("backward")) or name in ("_cudnn_rnn_backward", "miopen_rnn_backward")
    # The operators of other packages, such as flash-attn, have no tags. That case is tested on CPUs, and has not run on a real GPU.
    has_dropout = repeats_dropout or "dropout_p" in argument_names(operator)
    return name.rstrip("_"), has_dropout or torch.Tag.nondeterministic_seeded in operator.tags, name.endswith("_")


def _constant_for(name: str, arguments: dict[str, Any]) -> Any:
    if name == "uniform":
        return (arguments.get("from", 0) + arguments.get("to", 1)) / 2
    if name == "normal":
        return arguments.get("mean", 0) + 0.5 * arguments.get("std", 1)
    if name in ("randint", "randint_like"):
        return (arguments.get("low", 0) + arguments["high"]) // 2
    return _CONSTANTS.get(name)
