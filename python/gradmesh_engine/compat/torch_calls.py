"""The private names and the patches with which `mesh python` divides the calls of modules. python/tests/test_compat_calls.py tests them."""

import contextlib
import ctypes
import functools
import logging
import sys
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Protocol

import torch
from torch import nn
from torch.nn.modules import module as module_internals
from torch.overrides import _get_current_function_mode_stack

from .patching import replaced
from .torch import is_checkpointing
from .torch_tensors import patched

# PyTorch's own method, which the patch below hides.
plain_call: Callable[..., Any] = nn.Module.__call__


class Interceptor(Protocol):
    def is_interested(self, module: nn.Module) -> bool: ...

    def calling(self, module: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> contextlib.AbstractContextManager[list[Any]]:
        """Encloses a call. It yields a list with the result, or an empty one if the module is to compute that itself."""


@contextlib.contextmanager
def intercepting_calls(interceptor: Interceptor) -> Iterator[None]:
    """Patches `Module.__call__`. A global forward hook could not replace the call, and would turn off fused layers."""
    is_compiling = torch.compiler.is_compiling
    # A library may have copied the patch.
    is_active = True

    def __call__(module: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
        if is_compiling():
            return plain_call(module, *args, **kwargs)
        try:
            if not (is_active and interceptor.is_interested(module)):
                return plain_call(module, *args, **kwargs)
            with interceptor.calling(module, args, kwargs) as result:
                return result[0] if result else plain_call(module, *args, **kwargs)
        except BaseException as error:
            # The script's traceback does not show this function.
            _drop_first_frame(error)
            raise

    nn.Module.__call__ = __call__  # type: ignore[method-assign]
    try:
        yield
    finally:
        is_active = False
        nn.Module.__call__ = plain_call  # type: ignore[method-assign]


def _drop_first_frame(error: BaseException) -> None:
    """Shortens the traceback with which a bare `raise` passes on the exception that is being handled."""
    error.__traceback__ = error.__traceback__ and error.__traceback__.tb_next
    if sys.version_info < (3, 11):
        # That version keeps the traceback beside the exception. The function that replaces it takes over the references.
        values = [ctypes.py_object(value) for value in (type(error), error, error.__traceback__)]
        for value in values:
            ctypes.pythonapi.Py_IncRef(value)
        ctypes.pythonapi.PyErr_SetExcInfo(*values)


def watch_undispatched_methods(report: Callable[..., None]) -> None:
    """Patches the methods of tensors that no dispatch mode sees, for the rest of a trainer's life."""

    def patch(name: str) -> None:
        original = getattr(torch.Tensor, name)

        @functools.wraps(original)
        def reporting(tensor: torch.Tensor, /, *args: Any, **kwargs: Any) -> Any:
            report(name, tensor, *args, *kwargs.values())
            return original(tensor, *args, **kwargs)

        setattr(torch.Tensor, name, reporting)

    for name in ("tolist", "numpy", "data_ptr", "register_hook", "retain_grad"):
        patch(name)


def current_backward_pass() -> int | None:
    """Returns a number for the backward pass that is running in this thread."""
    number: int = torch._C._current_graph_task_id()
    return None if number == -1 else number


def describe_foreign_context() -> str | None:
    """Returns a clause that names what would observe or repeat a call here, and so must get all of it."""
    if torch._C._are_functorch_transforms_active() or torch.autograd.forward_ad._current_level >= 0:
        return "it runs inside a transform such as vmap or jvp"
    if torch._C._get_tracing_state() is not None or (torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing()):
        return "it is being traced"
    if torch._C._len_torch_dispatch_stack() or any(type(mode).__name__ != "DeviceContext" for mode in _get_current_function_mode_stack()):
        return "a mode of PyTorch, such as a FLOP counter, watches it"
    if is_checkpointing() or not (torch._C._is_fwd_grad_enabled() or torch.is_inference_mode_enabled()):
        return "it runs inside checkpoint() or an autograd function, which may repeat it"
    if any(hooks for name, hooks in vars(module_internals).items() if name.startswith(("_global_forward", "_global_backward"))):
        return "a global hook watches all modules"
    return None


def without_compiler(value: Any) -> Any:
    """Returns the module or the function that `torch.compile` has wrapped, and any other value as it is."""
    if "torch._dynamo" not in sys.modules:
        return value
    if isinstance(value, nn.Module):
        is_wrapper = "_orig_mod" in value._modules and not (value._forward_hooks or value._forward_pre_hooks)
        return value._modules["_orig_mod"] if is_wrapper else value
    is_wrapper = getattr(getattr(value, "__code__", None), "co_name", None) in ("compile_wrapper", "_fn")
    return vars(value).get("_torchdynamo_orig_callable", value) if is_wrapper and "_torchdynamo_disable" not in vars(value) else value


def next_node_number() -> int:
    """Returns the number that autograd gives its next node. Among the nodes that are ready, the highest number runs first."""
    return int(torch._C._autograd._get_sequence_nr())


def renumber_node(tensor: torch.Tensor, number: int) -> None:
    node: Any = tensor.grad_fn
    node._set_sequence_nr(number)


def keeps_graph() -> bool:
    """Whether the running backward pass has `retain_graph`."""
    return bool(torch._C._autograd._get_current_graph_task_keep_graph())


def adds_to_grad() -> bool:
    """Whether the running backward pass is that of `backward()` without `inputs`, which adds to the `grad` of every leaf."""
    return bool(torch.autograd._is_checkpoint_valid())


_GRAD: Any = torch.Tensor.grad
# These do what the attribute `grad` does without the patch below.
gradient_of: Callable[[torch.Tensor], torch.Tensor | None] = _GRAD.__get__
set_gradient: Callable[[torch.Tensor, torch.Tensor | None], None] = _GRAD.__set__


@contextlib.contextmanager
def watching_gradients(before_access: Callable[[], None]) -> Iterator[None]:
    """Patches the attribute `grad` of parameters, and its older name."""

    def watched(access: Callable[..., Any]) -> Callable[..., Any]:
        def call(*given: Any) -> Any:
            before_access()
            return access(*given)

        return call

    attribute = property(watched(_GRAD.__get__), watched(_GRAD.__set__), watched(_GRAD.__delete__))
    with patched(nn.Parameter, "grad", attribute), patched(nn.Parameter, "_grad", attribute):
        yield


def has_backward_hooks(module: nn.Module) -> bool:
    return bool(module._backward_hooks or module._backward_pre_hooks)


def function_of(node: Any) -> type | None:
    """Returns the subclass of `torch.autograd.Function` that has made a node, if any has."""
    return getattr(node, "_forward_cls", None)


def is_batched(tensor: torch.Tensor) -> bool:
    """Whether a tensor is a batch of gradients, as in a vectorized Jacobian."""
    return bool(torch._C._functorch.is_legacy_batchedtensor(tensor) or torch._C._functorch.is_batchedtensor(tensor))


def composite_kernel_of(operator: Any) -> Callable[..., Any] | None:
    """Returns what computes an operator from other operators. In inference mode, a dispatch mode gets such an operator undivided."""
    key = torch._C.DispatchKey.CompositeImplicitAutograd
    has_kernel = torch._C._dispatch_has_kernel(operator.name()) and torch._C._dispatch_has_kernel_for_dispatch_key(operator.name(), key)
    return functools.partial(operator._op_dk, key) if has_kernel else None


def is_mutable(operator: Any) -> bool:
    return bool(operator._schema.is_mutable)


def is_compiled_in_place(module: nn.Module) -> bool:
    return module._compiled_call_impl is not None


def is_ordinary(tensor: torch.Tensor) -> bool:
    """Whether a tensor is an array in memory, which its bytes describe completely."""
    is_dense = tensor.layout == torch.strided and not (tensor.is_nested or tensor.is_quantized or tensor.is_meta)
    return is_dense and type(tensor).__torch_dispatch__ is torch.Tensor.__torch_dispatch__


def address_of(tensor: torch.Tensor) -> int:
    """Does what `data_ptr` does without the patch above."""
    return int(torch._C.TensorBase.data_ptr(tensor))


def unobserved() -> contextlib.AbstractContextManager[None]:
    """Hides the block's operators from the active dispatch mode."""
    return torch._C._DisableTorchDispatch()


def empty_in_order(shape: Sequence[int], order: Sequence[int], dtype: torch.dtype, device: torch.device) -> torch.Tensor:
    """Returns a tensor whose dimensions lie in memory in this order, whatever mode is active."""
    with torch.inference_mode(False), unobserved():
        return torch.empty_permuted(shape, list(order), dtype=dtype, device=device)


def set_cudnn_flags(benchmark: bool, deterministic: bool, allow_tf32: bool) -> None:
    cudnn = torch.backends.cudnn
    cudnn.benchmark, cudnn.deterministic, cudnn.allow_tf32 = benchmark, deterministic, allow_tf32


@contextlib.contextmanager
def intercepting_logs_and_saves(may_log: Callable[[logging.LogRecord], bool], before_save: Callable[[], None]) -> Iterator[None]:
    """Patches `Logger.handle` and `torch.save`. Handlers write to streams that they have kept, and `torch.save` opens its file in C++."""
    handle, save = logging.Logger.handle, torch.save

    def handle_if_allowed(logger: logging.Logger, record: logging.LogRecord) -> None:
        if may_log(record):
            handle(logger, record)

    def report_and_save(*args: Any, **kwargs: Any) -> None:
        before_save()
        save(*args, **kwargs)

    with replaced(logging.Logger, handle=handle_if_allowed), replaced(torch, save=report_and_save):
        yield
