"""The private names and the patches with which `mesh python` divides the calls of modules. python/tests/test_compat_calls.py tests them."""

import contextlib
import functools
import inspect
import logging
import operator
import os
import sys
import types
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextvars import ContextVar
from typing import Any, Protocol

import torch
from torch import nn
from torch.nn.modules import module as module_internals
from torch.overrides import _get_current_function_mode_stack
from torch.utils._config_module import ConfigModule

from .patching import replaced
from .torch import is_checkpointing
from .torch_tensors import patched

# PyTorch's own method, which the patch below hides.
plain_call: Callable[..., Any] = nn.Module.__call__


class Interceptor(Protocol):
    def is_interested(self, module: nn.Module, method: str = "") -> bool: ...

    def calling(
        self, module: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any], method: str = ""
    ) -> contextlib.AbstractContextManager[list[Any]]:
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


_originals: weakref.WeakKeyDictionary[Any, Any] = weakref.WeakKeyDictionary()


def intercepting_method(kind: type, name: str, interceptor: Interceptor) -> contextlib.AbstractContextManager[None]:
    """Patches a method of a class of modules, as `intercepting_calls` does their calls."""
    original, is_compiling, drop_first_frame = vars(kind)[name], torch.compiler.is_compiling, _drop_first_frame

    def method(module: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
        if is_compiling():
            return original(module, *args, **kwargs)
        try:
            if not interceptor.is_interested(module, name):
                return original(module, *args, **kwargs)
            with interceptor.calling(module, args, kwargs, name) as result:
                return result[0] if result else original(module, *args, **kwargs)
        except BaseException as error:
            drop_first_frame(error)
            raise

    # TorchScript reads the source of the original, and looks up its names in the globals of the patch.
    patch = functools.wraps(original)(types.FunctionType(method.__code__, original.__globals__, closure=method.__closure__))
    _originals[patch] = original
    return replaced(kind, **{name: patch})


def without_interception(value: Any) -> Any:
    """Returns the method that `intercepting_method` has hidden, and any other value as it is."""
    return _originals.get(value, value) if isinstance(value, types.FunctionType) else value


def _drop_first_frame(error: BaseException) -> None:
    """Shortens the traceback with which a bare `raise` passes on the exception that is being handled."""
    error.__traceback__ = error.__traceback__ and error.__traceback__.tb_next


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
    is_wrapper = getattr(getattr(value, "__code__", None), "co_name", None) == "compile_wrapper"
    return vars(value).get("_torchdynamo_orig_callable", value) if is_wrapper and "_torchdynamo_disable" not in vars(value) else value


def never_compiled(function: Callable[..., Any]) -> Callable[..., Any]:
    """Hides a function and all that it calls from `torch.compile`, without importing the compiler."""
    disabled = functools.cache(lambda: torch.compiler.disable(function))

    def call(*args: Any) -> Any:
        return (disabled() if "torch._dynamo" in sys.modules else function)(*args)

    return call


def compiler_settings(value: Any) -> dict[str, Any] | None:
    """Returns the arguments with which `torch.compile` has wrapped a module or a function, or `compile()` has changed a module.

    The result is None for any other value, and for a backend that has no name. CUDA graphs are left out, because they reuse their outputs.
    """
    if isinstance(value, nn.Module):
        context = value.dynamo_ctx if without_compiler(value) is not value else None
        value = value._compiled_call_impl
    else:
        context = None
    if context is None and without_compiler(value) is not value:
        context = inspect.getclosurevars(value).nonlocals.get("self")
    backend = getattr(context, "callback", None)
    while inner := getattr(backend, "_torchdynamo_orig_backend", None):
        backend = inner
    name = getattr(backend, "compiler_name", None)
    if name is None or name not in torch.compiler.list_backends(exclude_tags=()):
        return None
    options = {key: option for key, option in getattr(backend, "config", {}).items() if "cudagraphs" not in key}
    return {"backend": name, "dynamic": getattr(backend, "dynamic", None), "options": options or None}


@functools.lru_cache(maxsize=256)
def is_setting(variable: ContextVar[Any]) -> bool:
    """Whether a context variable holds one of the settings of PyTorch's compiler."""
    modules: list[Any] = [module for module in list(sys.modules.values()) if issubclass(type(module), ConfigModule)]
    return any(entry.user_override is variable for module in modules for entry in module._config.values())


def after_backward_pass(callback: Callable[[], None]) -> None:
    """Calls the function when the running backward pass has run all of its nodes."""
    torch.autograd.Variable._execution_engine.queue_callback(callback)


def next_node_number() -> int:
    """Returns the number that autograd gives its next node. Among the nodes that are ready, the highest number runs first."""
    return int(torch._C._autograd._get_sequence_nr())


def renumber_node(tensor: torch.Tensor, number: int) -> None:
    node: Any = tensor.grad_fn
    node._set_sequence_nr(max(0, number))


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


def convert_assigned_data(convert: Callable[[Any], Any]) -> None:
    """Patches the assignment to a tensor's `data`, which takes the address of the other's memory without an operator."""
    attribute: Any = torch.Tensor.data
    torch.Tensor.data = property(attribute.__get__, lambda tensor, value: attribute.__set__(tensor, convert(value)))  # type: ignore[assignment]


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


def may_alias(operator: Any) -> bool:
    """Whether an operator writes to an argument, or returns a view of one."""
    return any(argument.alias_info is not None for argument in operator._schema.arguments)


def result_count(operator: Any) -> int:
    return len(operator._schema.returns)


def operator_named(name: str) -> Any:
    """Takes the result of an operator's `name()`."""
    packet, _, overload = name.removeprefix("aten::").partition(".")
    return getattr(getattr(torch.ops.aten, packet), overload or "default")


def is_compiled_in_place(module: nn.Module) -> bool:
    return module._compiled_call_impl is not None


def is_ordinary(tensor: torch.Tensor) -> bool:
    """Whether a tensor is an array in memory, which its bytes describe completely."""
    is_dense = tensor.layout == torch.strided and not (tensor.is_nested or tensor.is_quantized or tensor.is_meta)
    return is_dense and type(tensor).__torch_dispatch__ is torch.Tensor.__torch_dispatch__


# It does what `data_ptr` does without the patch above.
address_of: Callable[[torch.Tensor], int] = torch._C.TensorBase.data_ptr
_data_of: Callable[[torch.Tensor], torch.Tensor] = operator.attrgetter("data")


class unobserved:
    """Hides the block's operators from the active dispatch mode, from autocast and from autograd."""

    def __enter__(self) -> None:
        self._had_grad = torch.is_grad_enabled()
        # Some versions apply a guard when it is made, and others when it is entered.
        self._guards: list[Any] = [torch._C._DisableTorchDispatch(), torch._C._DisableAutocast()]
        for guard in self._guards:
            guard.__enter__()
        torch._C._set_grad_enabled(False)

    def __exit__(self, *_error: object) -> None:
        torch._C._set_grad_enabled(self._had_grad)
        while self._guards:
            self._guards.pop().__exit__(None, None, None)


def flatten(tensors: Sequence[torch.Tensor]) -> torch.Tensor:
    """Joins tensors of one type into a vector, with no Python for each. The result for a single tensor may be a view of it."""
    with unobserved():
        return torch._C._nn.flatten_dense_tensors(list(tensors)).data.resolve_conj().resolve_neg()


def unflatten(vector: torch.Tensor, tensors: Sequence[torch.Tensor]) -> list[torch.Tensor]:
    """Returns views of a vector that have the shapes of the tensors."""
    with unobserved():
        return list(torch._C._nn.unflatten_dense_tensors(vector, list(tensors)))


def copy_all(targets: Sequence[torch.Tensor], sources: Sequence[torch.Tensor]) -> None:
    """Takes a few kernels on a GPU, and leaves the targets' versions as they are."""
    with unobserved():
        torch._foreach_copy_(list(map(_data_of, targets)), list(sources))


def add_all(targets: Sequence[torch.Tensor], terms: Sequence[torch.Tensor]) -> None:
    if targets:
        with unobserved():
            torch._foreach_add_(list(targets), list(terms))


def version_of(tensor: torch.Tensor) -> int:
    return 0 if tensor.is_inference() else tensor._version


def empty_in_order(shape: Sequence[int], order: Sequence[int], dtype: torch.dtype, device: torch.device) -> torch.Tensor:
    """Returns a tensor whose dimensions lie in memory in this order, whatever mode is active."""
    with torch.inference_mode(False), unobserved():
        return torch.empty_permuted(shape, list(order), dtype=dtype, device=device)


# Each is the part after `_get_` and `_set_` in the names of two functions.
_SWITCHES = [
    (getattr(torch._C, f"_get_{getter}"), getattr(torch._C, f"_set_{setter}"))
    for getter, setter in {
        **{name: name for name in ("cudnn_enabled", "cudnn_benchmark", "cudnn_deterministic", "mkldnn_enabled")},
        **{f"{name}_sdp_enabled": f"sdp_use_{name}" for name in ("flash", "mem_efficient", "math", "cudnn")},
    }.items()
]


def kernel_settings() -> str:
    """Returns the process's choice of kernels and of their precision, as a text for `set_kernel_settings`."""
    backends: Any = torch.backends
    # Once a script has used the newer settings of precision, PyTorch refuses to report the older ones.
    try:
        precision = torch.get_float32_matmul_precision()
    except RuntimeError:
        precision = "high" if backends.cuda.matmul.fp32_precision == "tf32" else "highest"
    try:
        allows_tf32 = torch._C._get_cudnn_allow_tf32()
    except RuntimeError:
        allows_tf32 = backends.cudnn.conv.fp32_precision == "tf32"
    flags = [allows_tf32, backends.mha.get_fastpath_enabled(), *(get() for get, _ in _SWITCHES)]
    return f"{precision} {bytes(flags).hex()}"


def set_kernel_settings(settings: str) -> None:
    precision, flags = settings.split()
    torch.set_float32_matmul_precision(precision)
    setters = [torch._C._set_cudnn_allow_tf32, torch.backends.mha.set_fastpath_enabled, *(setter for _, setter in _SWITCHES)]
    for setter, flag in zip(setters, bytes.fromhex(flags), strict=True):
        setter(bool(flag))


@contextlib.contextmanager
def enclosing_recurrent_layers(enclosure: Callable[[str], contextlib.AbstractContextManager[Any]]) -> Iterator[None]:
    """Patches the functions behind `nn.LSTM`, `nn.GRU` and `nn.RNN` to run inside `enclosure(name)`, and turns off `flatten_parameters`.

    That method moves the weights without changing a result. The operators inside those functions depend on where the weights lie.
    """

    def enclosed(name: str) -> Callable[..., Any]:
        function = getattr(torch._VF, name)

        def call(*args: Any, **kwargs: Any) -> Any:
            with enclosure(name):
                return function(*args, **kwargs)

        return call

    functions = {name: enclosed(name) for name in ("lstm", "gru", "rnn_tanh", "rnn_relu")}
    with replaced(torch._VF, **functions), replaced(nn.RNNBase, flatten_parameters=lambda _: None):
        yield


def environment_variables() -> dict[bytes, bytes]:
    """Returns the dictionary behind `os.environ`."""
    variables: dict[bytes, bytes] = os.environ._data  # type: ignore[attr-defined]
    return variables


# A module runs this code for each access to one of its parameters, buffers and children.
MEMBER_ACCESS = nn.Module.__getattr__.__code__


@contextlib.contextmanager
def watching_members(module: nn.Module, before_access: Callable[[str], None]) -> Iterator[None]:
    """Reports each run of `MEMBER_ACCESS` for one module, which begins by looking for the name among the parameters."""

    class Watched(dict[str, Any]):
        def __contains__(self, name: Any) -> bool:
            before_access(name)
            return super().__contains__(name)

    attributes, parameters = vars(module), module._parameters
    attributes["_parameters"] = Watched(parameters)
    try:
        yield
    finally:
        attributes["_parameters"] = parameters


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
