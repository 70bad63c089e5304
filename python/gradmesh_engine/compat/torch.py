"""The private names of PyTorch that the engine uses, and its patches. Those for split models are in torch_distributed.py.

docs/reference/patches.md lists the patches, and python/tests/test_compat_torch.py has a test for each name.
"""

import contextlib
import multiprocessing
import signal
import sys
import traceback
from collections.abc import Callable, Iterator, Mapping
from datetime import timedelta
from operator import attrgetter
from types import FrameType, SimpleNamespace
from typing import Any, NoReturn

import torch
from torch import nn
from torch.nn.modules.batchnorm import _BatchNorm as BatchNorm
from torch.nn.modules.dropout import _DropoutNd as Dropout
from torch.utils.data import DataLoader
from torch.utils.data._utils import fetch, signal_handling, worker
from torch.utils.data._utils.collate import default_collate_fn_map
from torch.utils.data.dataloader import _BaseDataLoaderIter, _DatasetKind

from ..errors import UsageError
from .patching import replaced

__all__ = ["BatchNorm", "Dropout"]

# The attributes that make a DataLoader index its dataset, even if it was created for an IterableDataset.
INDEXED_DATASET = {"_dataset_kind": _DatasetKind.Map}
# The attribute in which a DataLoader keeps its persistent workers.
PERSISTENT_ITERATOR = "_iterator"
# Returns a number that rises with each change of a tensor in place, except for those through `data`.
version_of: Callable[[torch.Tensor], int] = attrgetter("_version")


def uncompiled(module: nn.Module) -> nn.Module:
    """Returns the module inside the wrapper of `torch.compile`, which adds a part to all names and takes any arguments."""
    inner: nn.Module = getattr(module, "_orig_mod", module)
    return inner


@contextlib.contextmanager
def without_compiling() -> Iterator[None]:
    """Makes compiled code run eagerly, except for FlexAttention. A check would otherwise compile it again for each of its batch sizes."""
    with contextlib.ExitStack() as changes:
        if "torch._dynamo" in sys.modules:
            changes.enter_context(torch.compiler.set_stance("force_eager"))
        if "torch.nn.attention.flex_attention" in sys.modules:
            from .flex_attention import staying_compiled

            changes.enter_context(staying_compiled())
        yield


def norms_of_all(tensors: list[torch.Tensor]) -> tuple[torch.Tensor, ...]:
    """Takes one operator for tensors of one type and device."""
    with torch.no_grad():
        return torch._foreach_norm(tensors)


def dividing_compiled_graphs(bucket_bytes: int) -> contextlib.AbstractContextManager[None]:
    """Makes `torch.compile` cut its graphs at buckets of this size, as it does inside DistributedDataParallel."""
    return replaced(nn.parallel.DistributedDataParallel, _active_ddp_module=SimpleNamespace(bucket_bytes_cap=bucket_bytes))


def has_compiled() -> bool:
    """Whether `torch.compile` has made a graph in this process."""
    utilities = sys.modules.get("torch._dynamo.utils")
    return utilities is not None and bool(utilities.counters["stats"]["unique_graphs"])


@contextlib.contextmanager
def reporting_gradient_reads(report: Callable[[torch.Tensor, FrameType], None]) -> Iterator[None]:
    """Patches `Parameter.grad`, so that `report` gets each parameter whose gradient is found to be None, and the code that has read it."""
    stock: Any = torch.Tensor.grad

    def read(parameter: torch.Tensor) -> Any:
        gradient = stock.__get__(parameter)
        if gradient is None and not torch.compiler.is_compiling():
            report(parameter, sys._getframe(1))
        return gradient

    patch = property(read, stock.__set__, stock.__delete__)
    nn.Parameter.grad = patch  # type: ignore[assignment]
    try:
        yield
    finally:
        # The job of a script that has failed may be collected during a later one.
        if vars(nn.Parameter).get("grad") is patch:
            del nn.Parameter.grad


def has_tensors(storage: torch.UntypedStorage) -> bool:
    """Whether any tensor may still use this memory."""
    return bool(torch._C._storage_Use_Count(storage._cdata) > 1)


def copy_all(pairs: list[tuple[torch.Tensor, torch.Tensor]]) -> None:
    """Copies the second tensor of each pair into the first. A GPU needs only a few kernels for that."""
    if pairs:
        torch._foreach_copy_([target for target, _ in pairs], [source for _, source in pairs])


def add_all(tensors: list[torch.Tensor], others: list[torch.Tensor], alpha: float) -> list[torch.Tensor]:
    """Returns `tensor + alpha * other` for each pair."""
    with torch.no_grad():
        return list(torch._foreach_add(tensors, others, alpha=alpha))


def divide_all(tensors: list[torch.Tensor], divisor: float) -> list[torch.Tensor]:
    """Divides float32 tensors on the CPU, which would convert a Python number again for each of them."""
    return list(torch._foreach_div(tensors, torch.tensor(divisor, dtype=torch.float32, device="cpu")))


def flatten_all(tensors: list[torch.Tensor]) -> torch.Tensor:
    """Returns the values of several dense tensors of one type and device as one array."""
    with torch.no_grad(), torch._C._DisableAutocast():
        flat: torch.Tensor = torch._utils._flatten_dense_tensors(tensors)
    return flat


def unflatten_all(flat: torch.Tensor, like: list[torch.Tensor]) -> list[torch.Tensor]:
    """Returns consecutive views of an array, with the shapes of some tensors."""
    return list(torch._utils._unflatten_dense_tensors(flat, like))


def set_initial_seed(seed: int) -> None:
    """Changes the result of `torch.initial_seed()`, which is the first field of the generator's state, but not the numbers that follow."""
    state = torch.get_rng_state()
    state[:8].view(torch.int64)[0] = seed
    torch.set_rng_state(state)


def own_parameters(module: nn.Module) -> dict[str, nn.Parameter | None]:
    """Returns the dictionary in which a module keeps its parameters. It is empty if the module's constructor has not run yet."""
    parameters = vars(module).get("_parameters")
    return parameters if isinstance(parameters, dict) else {}


def own_buffers(module: nn.Module) -> dict[str, torch.Tensor | None]:
    """Returns the dictionary in which a module keeps its buffers."""
    return module._buffers


def has_forward_hooks(module: nn.Module) -> bool:
    return bool(module._forward_hooks or module._forward_pre_hooks)


def is_persistent(module: nn.Module, buffer: str) -> bool:
    return buffer not in module._non_persistent_buffers_set


def inner_schedulers(scheduler: object) -> list[object]:
    """Returns the schedulers that a `SequentialLR` or a `ChainedScheduler` consists of."""
    return list(getattr(scheduler, "_schedulers", []))


def portable_state(target: Any) -> Any:
    """Returns `target.state_dict()` without the entries in which versions of PyTorch differ, so that their trainers have equal states.

    Its keys are sorted. None of those entries changes during training, and `load_state_dict` keeps or restores each.
    """
    state = target.state_dict()
    if not str(getattr(target.load_state_dict, "__module__", "")).startswith("torch.optim."):
        return state
    if isinstance(target, torch.optim.Optimizer):
        is_adamw = isinstance(target, torch.optim.AdamW)
        defaults = [("decoupled_weight_decay", is_adamw)] if is_adamw or isinstance(target, torch.optim.Adam) else []
        groups = [{key: group[key] for key in sorted(group) if (key, group[key]) not in defaults} for group in state["param_groups"]]
        return {**state, "param_groups": groups}
    if isinstance(target, torch.optim.lr_scheduler.LRScheduler):
        inner = {"_schedulers": list(map(portable_state, inner_schedulers(target)))} if "_schedulers" in state else {}
        return {key: state[key] for key in sorted(state.keys() - {"verbose", "_is_initial"})} | inner
    return state


def mark_stepped(optimizer: torch.optim.Optimizer) -> None:
    """Keeps a scheduler from warning that it is stepped before its optimizer."""
    optimizer._opt_called = True  # type: ignore[attr-defined]


def reached_leaves(loss: torch.Tensor) -> set[torch.Tensor] | None:
    """Returns the tensors that a backward pass will give a gradient, each once, or None if the graph does not show that."""
    nodes = [loss.grad_fn]
    seen = set()
    while nodes:
        node = nodes.pop()
        # Reentrant checkpointing runs a backward pass of its own.
        if type(node).__name__ == "CheckpointFunctionBackward":
            return None
        if node is not None and node not in seen:
            seen.add(node)
            nodes += [following for following, _ in node.next_functions]
    return {node.variable for node in seen if type(node).__name__ == "AccumulateGrad"}  # type: ignore[attr-defined]


def argument_names(operator: Any) -> list[str]:
    """Returns the names of the arguments of an operator that a `TorchDispatchMode` gets."""
    return [argument.name for argument in operator._schema.arguments]


@contextlib.contextmanager
def loader_attributes(loader: DataLoader[Any], attributes: dict[str, Any]) -> Iterator[None]:
    """Gives a DataLoader other attributes, which its constructor forbids. The values that it assigns meanwhile go into `attributes`."""
    own = vars(loader)
    before = {name: own.get(name) for name in attributes}
    own.update(attributes)
    try:
        yield
    finally:
        attributes.update({name: own[name] for name in attributes})
        own.update(before)


def forked_workers() -> dict[str, Any]:
    """Returns the attribute that makes a DataLoader fork its workers. Any other kind of worker would run the engine's main module again."""
    return {"_DataLoader__multiprocessing_context": multiprocessing.get_context("fork")}


def intercepting_batches(on_next: Callable[[Callable[[], Any]], Any]) -> contextlib.AbstractContextManager[None]:
    """Lets a function return each batch that a DataLoader is asked for. It gets a function that takes the batch."""
    take = _BaseDataLoaderIter.__next__
    return replaced(_BaseDataLoaderIter, __next__=lambda batches: on_next(lambda: take(batches)))


def intercepting_reads(on_read: Callable[..., Any]) -> contextlib.AbstractContextManager[None]:
    """Lets a function read each batch of a dataset with indices, also in forked workers.

    It gets an object that lasts for the loader's pass, the dataset, the `collate_fn`, the indices, and a function that reads indices.
    """
    read: Callable[..., Any] = fetch._MapDatasetFetcher.fetch

    def intercepted(fetcher: Any, indices: Any) -> Any:
        return on_read(fetcher, fetcher.dataset, fetcher.collate_fn, indices, lambda given: read(fetcher, given))

    return replaced(fetch._MapDatasetFetcher, fetch=intercepted)


def ignore_worker_signals() -> None:
    """Makes a DataLoader report a dead worker when it is asked for a batch. Its handler of SIGCHLD would raise the error anywhere."""
    if signal_handling._SIGCHLD_handler_set:
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    signal_handling._SIGCHLD_handler_set = True


@contextlib.contextmanager
def collating_in_private_memory() -> Iterator[None]:
    """Hides from `default_collate` that it runs in a worker, where it would allocate its result in /dev/shm."""
    stack = default_collate_fn_map[torch.Tensor]

    def stack_privately(*args: Any, **kwargs: Any) -> Any:
        info, worker._worker_info = worker._worker_info, None
        try:
            return stack(*args, **kwargs)
        finally:
            worker._worker_info = info

    default_collate_fn_map[torch.Tensor] = stack_privately
    try:
        yield
    finally:
        default_collate_fn_map[torch.Tensor] = stack


@contextlib.contextmanager
def intercepting_backward(on_backward: Callable[[Any, Callable[[], None]], None]) -> Iterator[None]:
    """Patches `torch.autograd.backward`, because PyTorch has no hook for the start of a backward pass.

    `on_backward` gets the tensors at which a pass starts, and a function that runs it. It is not told of the passes that reentrant
    checkpointing starts inside another one. The job needs this to note and weight the loss, and to start the exchange of gradients.
    """
    backward = torch.autograd.backward

    def intercepted(tensors: Any, *args: Any, **kwargs: Any) -> None:
        if torch._C._current_graph_task_id() == -1:
            on_backward(tensors, lambda: backward(tensors, *args, **kwargs))
        else:
            backward(tensors, *args, **kwargs)

    torch.autograd.backward = intercepted
    try:
        yield
    finally:
        torch.autograd.backward = backward


def scaling_losses(factor_of: Callable[[torch.Tensor], float]) -> contextlib.AbstractContextManager[None]:
    """Multiplies each loss by a factor before its backward pass. An enclosing `intercepting_backward` gets the product."""
    backward = torch.autograd.backward

    def scaled(loss: Any) -> Any:
        factor = factor_of(loss) if isinstance(loss, torch.Tensor) else 1
        return loss if factor == 1 else loss * factor

    def scaling(tensors: Any, *args: Any, **kwargs: Any) -> None:
        if torch._C._current_graph_task_id() == -1:
            tensors = [*map(scaled, tensors)] if isinstance(tensors, list | tuple) else scaled(tensors)
        backward(tensors, *args, **kwargs)

    return replaced(torch.autograd, backward=scaling)


def divides_by(node: Any, divisor: torch.Tensor) -> bool:
    """Whether a node of the autograd graph is a division by this number."""
    # The raw value avoids the hooks of saved tensors, which may recompute a block.
    saved = node._raw_saved_other.data if node.name() == "DivBackward0" else None
    if not (isinstance(saved, torch.Tensor) and saved.dim() == divisor.dim() == 0 and saved.device == divisor.device):
        return False
    # Comparing the values waits for the GPU. Under a dispatch mode, `item` fails for a tensor that stands for a Python number.
    return saved.data_ptr() == divisor.data_ptr() or saved.tolist() == divisor.tolist()


@contextlib.contextmanager
def checking_gradient_inputs(check: Callable[[Any], None]) -> Iterator[None]:
    """Calls `check` for each of the `inputs` of `torch.autograd.grad` and `backward`, unless those run inside another backward pass.

    A split model does not compute with the parameters that the script sees, so such a call could miss them without an error.
    """
    run = torch.autograd._engine_run_backward  # type: ignore[attr-defined]

    def checked(outputs: Any, gradients: Any, retains: bool, creates: bool, inputs: Any, *args: Any, **kwargs: Any) -> Any:
        if torch._C._current_graph_task_id() == -1:
            for tensor in inputs:
                check(tensor)
        return run(outputs, gradients, retains, creates, inputs, *args, **kwargs)

    with replaced(torch.autograd, _engine_run_backward=checked):
        yield


def is_checkpointing() -> bool:
    """Whether `torch.utils.checkpoint` is among the callers."""
    return any(frame.f_globals.get("__name__") == "torch.utils.checkpoint" for frame, _ in traceback.walk_stack(sys._getframe()))


def gloo_on(address: str, store: Any, rank: int, size: int, timeout: timedelta) -> Any:
    """Forms a group of Gloo that listens on an address. The public constructor would take that of the machine's name."""
    gloo: Any = torch.distributed.ProcessGroupGloo
    options = gloo._Options()
    options._devices = [gloo.create_device(hostname=address)]
    options._timeout = timeout
    return gloo(store, rank, size, options)


def forbid_process_groups() -> None:
    """Patches `torch.distributed.init_process_group` for the rest of a trainer's life, because the job exchanges the gradients itself."""

    def refuse(*_args: object, **_kwargs: Mapping[str, object]) -> NoReturn:
        raise UsageError("the script calls init_process_group, but mesh train exchanges the gradients itself; remove that, or use mesh run")

    if torch.distributed.is_available():
        torch.distributed.init_process_group = refuse  # type: ignore[assignment]


@contextlib.contextmanager
def before_cuda_starts(report: Callable[[], None]) -> Iterator[None]:
    """Calls `report` inside the block, before PyTorch takes any memory of a GPU, which an idle spare must not hold."""
    start: Callable[[], None] = torch.cuda._lazy_init
    reports = [report]

    def report_and_start() -> None:
        for pending in reports:
            pending()
        start()

    with replaced(torch.cuda, _lazy_init=report_and_start):
        yield
    # A library may have copied the patch.
    reports.clear()


def holds_gpu() -> bool:
    """Whether any library has made a context on a GPU. The call starts the GPU's driver."""
    has_context = getattr(torch._C, "_cuda_hasPrimaryContext", None)
    return has_context is not None and any(map(has_context, range(torch.cuda.device_count())))


def ignore_repeated_groups(optimizer: torch.optim.Optimizer, added: list[set[torch.Tensor]]) -> None:
    """Patches an optimizer's `add_param_group`, which would raise an error for a group with one of these sets of parameters."""
    original = optimizer.add_param_group

    def add_param_group(param_group: dict[str, Any]) -> None:
        given = param_group["params"]
        param_group["params"] = [given] if isinstance(given, torch.Tensor) else list(given)
        if {item[1] if isinstance(item, tuple) else item for item in param_group["params"]} not in added:
            original(param_group)

    vars(optimizer)["add_param_group"] = add_param_group
