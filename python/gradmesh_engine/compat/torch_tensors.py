"""The private names and the patches of PyTorch's tensors, modules and dispatcher, with which a model is built and held in parts."""

import contextlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Self

import torch
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import TreeSpec, tree_flatten, tree_leaves, tree_map_only, tree_unflatten

__all__ = ["TreeSpec", "tree_flatten", "tree_leaves", "tree_map_only", "tree_unflatten"]

_MISSING = object()

# The operators behind `to` and `clone`.
COPYING = (torch.ops.aten._to_copy.default, torch.ops.aten.clone.default)
# PyTorch's own functions, which the patches below hide.
get_total_norm = torch.nn.utils.get_total_norm
module_to = nn.Module.to


@contextlib.contextmanager
def patched(owner: object, name: str, value: object) -> Iterator[None]:
    """Replaces an attribute for the duration of the block. An inherited one is inherited again afterwards."""
    before = vars(owner).get(name, _MISSING)
    setattr(owner, name, value)
    try:
        yield
    finally:
        if before is _MISSING:
            delattr(owner, name)
        else:
            setattr(owner, name, before)


# Tensors


def swap_tensors(first: torch.Tensor, second: torch.Tensor) -> None:
    """Exchanges the classes, the attributes and the values of two tensors. Each keeps its identity and its hooks.

    `torch.utils.swap_tensors` refuses tensors with weak references, which recurrent layers keep. They remain valid here.
    """
    first.__class__, second.__class__ = second.__class__, first.__class__
    first.__dict__, second.__dict__ = second.__dict__, first.__dict__
    torch._C._swap_tensor_impl(first, second)
    # The hooks are stored in the Python object, but autograd learns of them only when they are assigned.
    share_hooks(first, first)
    share_hooks(second, second)


def share_hooks(source: torch.Tensor, target: torch.Tensor) -> None:
    """Makes the gradient hooks of `source` run for `target`. Their handles then remove them from both."""
    if source._backward_hooks is not None:
        target._backward_hooks = source._backward_hooks
    if source._post_accumulate_grad_hooks is not None:
        target._post_accumulate_grad_hooks = source._post_accumulate_grad_hooks


def has_hooks(tensor: torch.Tensor) -> bool:
    """Whether `register_hook` or `register_post_accumulate_grad_hook` has been called on a tensor."""
    return bool(tensor._backward_hooks or tensor._post_accumulate_grad_hooks)


def base_of(tensor: torch.Tensor) -> torch.Tensor | None:
    """Returns the tensor of which this one is a view."""
    return tensor._base


def is_base_getter(function: Any) -> bool:
    """Whether `__torch_function__` has been called for `base_of`."""
    descriptor: Any = torch.Tensor._base
    return bool(function == descriptor.__get__)


class WrapperTensor(torch.Tensor):
    """The base of tensors that have a shape, a type and a device but no memory. A subclass defines `__torch_dispatch__`."""

    __torch_function__ = torch._C._disabled_torch_function_impl  # type: ignore[assignment]

    @classmethod
    def without_memory(cls, shape: Sequence[int], dtype: torch.dtype, device: torch.device) -> Self:
        return torch.Tensor._make_wrapper_subclass(cls, shape, dtype=dtype, device=device)

    @classmethod
    def with_strides(cls, shape: Sequence[int], strides: Sequence[int], offset: int, dtype: torch.dtype, device: torch.device) -> Self:
        return torch.Tensor._make_wrapper_subclass(cls, shape, strides, offset, dtype=dtype, device=device)


# Operators


class DispatchMode(TorchDispatchMode):
    """A `TorchDispatchMode` whose first operator does not import the compiler, which takes seconds."""

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False


def without_dispatch_modes() -> contextlib.AbstractContextManager[Any]:
    guard: contextlib.AbstractContextManager[Any] = torch._C._DisableTorchDispatch()
    return guard


def written_tensors(operator: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> list[torch.Tensor]:
    """Returns the arguments to which an ATen operator writes."""
    parameters = operator._schema.arguments
    names = [parameter.name for parameter in parameters]
    values = dict(zip(names, args, strict=False)) | kwargs
    written = [values.get(parameter.name) for parameter in parameters if parameter.alias_info and parameter.alias_info.is_write]
    return [value for value in tree_leaves(written) if isinstance(value, torch.Tensor)]


def is_composite(operator: Any) -> bool:
    """Whether an ATen operator is implemented by calling others."""
    return bool(operator.has_kernel_for_dispatch_key(torch._C.DispatchKey.CompositeImplicitAutograd))


# Modules


def move_own_tensors(module: nn.Module, device: torch.device) -> None:
    """Does what `module.to(device)` does, but not for the module's children."""
    module._apply(lambda tensor: tensor.to(device), recurse=False)


@contextlib.contextmanager
def intercepting_moves(note: Callable[[nn.Module, torch.device], None]) -> Iterator[None]:
    """Patches `Module.to` and `Module.cuda` to call `note` instead of moving to a device. A change of the type still happens."""

    def to(module: nn.Module, *args: Any, **kwargs: Any) -> nn.Module:
        device, dtype, _, memory_format = torch._C._nn._parse_to(*args, **kwargs)
        if device is None or device.type == "meta":
            return module_to(module, *args, **kwargs)
        note(module, device)
        changes: dict[str, Any] = {}
        if dtype is not None:
            changes["dtype"] = dtype
        if memory_format is not None:
            changes["memory_format"] = memory_format
        return module_to(module, **changes) if changes else module

    def cuda(module: nn.Module, device: Any = None) -> nn.Module:
        if isinstance(device, int):
            device = torch.device("cuda", device)
        return to(module, device or "cuda")

    with patched(nn.Module, "to", to), patched(nn.Module, "cuda", cuda):
        yield


@contextlib.contextmanager
def replacing_total_norm(total_norm: Callable[..., torch.Tensor]) -> Iterator[None]:
    """Patches `get_total_norm`, also where `clip_grad_norm_` calls it. A script may have imported that function already.

    A trainer has only a part of a split model's gradients, but clipping needs the norm of all.
    """
    with patched(torch.nn.utils, "get_total_norm", total_norm), patched(torch.nn.utils.clip_grad, "_get_total_norm", total_norm):
        yield
