"""The private names and the patches of `torch.distributed`: process groups, device meshes, `DTensor` and FSDP2.

Importing this module takes about a second, so only jobs with `--shard` do it.
"""

import contextlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor

from .torch_tensors import patched

# The methods through which values leave a tensor, also for torch.save().
READING_METHODS = ("item", "tolist", "numpy", "__bool__", "__int__", "__float__", "__format__", "__reduce_ex__")


# Process groups


def start_all_gather(backend: Any, output: torch.Tensor, own: torch.Tensor) -> dist.Work:
    work: dist.Work = backend._allgather_base(output, own)
    return work


def start_reduce_scatter(backend: Any, own: torch.Tensor, values: torch.Tensor) -> dist.Work:
    work: dist.Work = backend._reduce_scatter_base(own, values)
    return work


def finished_work(result: list[torch.Tensor]) -> dist.Work:
    """Returns what a process group that is written in Python answers for a collective that is already complete."""
    future: torch.futures.Future[list[torch.Tensor]] = torch.futures.Future()
    future.set_result(result)
    c10d: Any = torch._C._distributed_c10d
    work: dist.Work = c10d._create_work_from_future(future)
    return work


def mesh_of(group: dist.ProcessGroup, device_type: str) -> DeviceMesh:
    """Returns a mesh of one dimension over a group, in a process that has no default group."""
    torch._C._distributed_c10d._register_process_group(group.group_name, group)
    mesh = _MeshWithoutDefaultGroup(device_type, list(range(group.size())), _init_backend=False, _rank=group.rank())
    mesh._dim_group_names = [group.group_name]
    return mesh


class _MeshWithoutDefaultGroup(DeviceMesh):
    def get_rank(self) -> int:
        return self.get_group().rank()

    def get_local_rank(self, mesh_dim: int | str | None = None) -> int:
        return self.get_rank()


# DTensor


def local_tensor(tensor: torch.Tensor) -> torch.Tensor:
    """Returns this rank's share of a `DTensor`, and any other tensor as it is. Unlike `to_local`, it creates no view."""
    return tensor._local_tensor if isinstance(tensor, DTensor) else tensor


@contextlib.contextmanager
def reading_whole_tensors(whole: Callable[[torch.Tensor], torch.Tensor]) -> Iterator[None]:
    """Patches the `READING_METHODS` of `DTensor` to work on `whole(tensor)`. Otherwise they give one rank's share, or fail."""

    def on_whole(method: str) -> Callable[..., Any]:
        def call(tensor: torch.Tensor, *args: Any, **kwargs: Any) -> Any:
            return getattr(whole(tensor), method)(*args, **kwargs)

        return call

    with contextlib.ExitStack() as patches:
        for method in READING_METHODS:
            patches.enter_context(patched(DTensor, method, on_whole(method)))
        yield


def checking_assigned_data(on_other_memory: Callable[[], None]) -> contextlib.AbstractContextManager[Any]:
    """Patches the attribute `data` of `DTensor`. An assignment to it leaves the local tensor as it is, and so has no effect."""
    data: Any = torch.Tensor.data

    def assign(tensor: DTensor, value: torch.Tensor) -> None:
        if local_tensor(value).data_ptr() != local_tensor(tensor).data_ptr():
            on_other_memory()
        data.__set__(tensor, value)

    return patched(DTensor, "data", property(data.__get__, assign))


# FSDP2


def keep_class_name(module: nn.Module, original: type) -> None:
    """Gives the class that `fully_shard` has made for a module the name of the original one.

    Transformers decides from that name how to save a model.
    """
    kind = type(module)
    kind.__name__, kind.__qualname__, kind.__module__ = original.__name__, original.__qualname__, original.__module__


class FsdpParameter:
    """The two forms of a parameter that FSDP2 manages."""

    def __init__(self, state: Any) -> None:
        self._state = state

    @property
    def sharded(self) -> nn.Parameter:
        """The `DTensor` that the module has outside of its forward and backward passes."""
        parameter: nn.Parameter = self._state.sharded_param
        return parameter

    @property
    def gathered(self) -> nn.Parameter | None:
        """The whole tensor that the module computes with and that gets the gradient. It exists from the first forward pass on."""
        parameter: nn.Parameter | None = getattr(self._state, "_unsharded_param", None)
        return parameter

    @property
    def padded_rows(self) -> torch.Tensor:
        """This rank's flat input to the all-gather, which has the same length on all ranks."""
        rows: torch.Tensor = self._state._sharded_param_data
        return rows

    @property
    def is_padded(self) -> bool:
        """Whether this rank has fewer rows than the first one, so that FSDP2 needs a longer copy of them."""
        return bool(self._state.sharded_size != self._state.padded_sharded_param_size)

    def gather_as(self, dtype: torch.dtype | None) -> None:
        """Makes later all-gathers round the rows to a type, or with None keep theirs. The parameter must not be gathered at present."""
        state = self._state
        if state.param_dtype != dtype:
            state.param_dtype, state.all_gather_outputs = dtype, []
            vars(state).pop("_unsharded_param", None)

    def hold(self, rows: torch.Tensor) -> None:
        """Makes the module compute with these rows. It uses their memory unless they need padding."""
        rows = rows.detach()
        if self.is_padded:
            local = local_tensor(self.sharded).detach()
            local.copy_(rows.view(local.shape))
        else:
            self._state.sharded_param._local_tensor = rows
            self._state._sharded_param_data = rows.view(-1)


class FsdpUnit:
    """The parameters that one call of `fully_shard` has taken, which FSDP2 gathers together. Its patches affect no other module.

    They let the parts call different blocks, let the parameters have several types, and gather weights in autocast's type.
    """

    def __init__(self, module: Any) -> None:
        self._module = module
        self._group = module._get_fsdp_state()._fsdp_param_group
        # In the order in which the all-gather has them.
        self.parameters = [FsdpParameter(state) for state in self._group.fsdp_params]

    def gather_with(self, gather: Callable[[torch.Tensor, torch.Tensor], None]) -> None:
        """`gather` gets the flat output of an all-gather and this rank's input."""
        self._module.set_custom_all_gather(_AllGather(gather))

    def watch_gathers(self, before: Callable[[bool, bool], None], after: Callable[[], None]) -> None:
        """Calls `before` ahead of each all-gather, and `after` once the module has the result. Both run on the stream that computes.

        Args:
            before: Gets whether the all-gather is for a backward pass, and whether autograd is recording.
        """
        group = self._group
        unshard, wait_for_unshard = group.unshard, group.wait_for_unshard

        def announce_and_unshard(*args: Any, **kwargs: Any) -> None:
            is_recording = torch.is_grad_enabled()
            with _outside_inference_mode():
                if group._all_gather_result is None and not group.is_unsharded:
                    before(group._training_state.name == "PRE_BACKWARD", is_recording)
                unshard(*args, **kwargs)

        def wait_and_announce() -> None:
            with _outside_inference_mode():
                wait_for_unshard()
                after()

        group.unshard, group.wait_for_unshard = announce_and_unshard, wait_and_announce

    def watch_backward(self, on_gradients: Callable[[], None], on_end: Callable[[], None]) -> None:
        """Calls `on_gradients` when the gathered parameters have their gradients, and `on_end` when the whole backward pass ends.

        FSDP2 reduces only the gradients that `on_gradients` leaves.
        """
        group = self._group
        post_backward, finalize_backward = group.post_backward, group.finalize_backward

        def announce_gradients(*args: Any) -> None:
            on_gradients()
            post_backward(*args)

        def announce_end(*args: Any) -> None:
            on_end()
            finalize_backward(*args)

        group.post_backward, group.finalize_backward = announce_gradients, announce_end

    def allow_mixed_types(self) -> None:
        """Lifts FSDP2's rule that the trained parameters have one type. Only its own reduction of the gradients needs that."""
        group = self._group
        init_types = group._init_mp_dtypes

        def init_each_type() -> None:
            states = group.fsdp_params
            for dtype in dict.fromkeys(state.sharded_param.dtype for state in states):
                same_type = [state for state in states if state.sharded_param.dtype == dtype]
                with patched(group, "fsdp_params", same_type):
                    init_types()

        group._init_mp_dtypes = init_each_type

    def forget_forward_passes(self) -> None:
        """Clears the list from which FSDP2 decides what to gather ahead. It grows with each forward pass without a backward pass."""
        # The list does not exist before the first forward pass.
        getattr(self._group.comm_ctx, "post_forward_order", []).clear()
        self._group._post_forward_indices.clear()


@contextlib.contextmanager
def _outside_inference_mode() -> Iterator[None]:
    """FSDP2 keeps the tensors of its first call, which could not be trained if they were created in inference mode."""
    with torch.inference_mode(False), torch.no_grad():
        yield


class _AllGather:
    """Implements the interface of the same name, which FSDP2 does not export."""

    def __init__(self, gather: Callable[[torch.Tensor, torch.Tensor], None]) -> None:
        self._gather = gather

    def allocate(self, size: Sequence[int], *, dtype: torch.dtype, device: torch.device) -> torch.Tensor:
        return torch.empty(*size, dtype=dtype, device=device)

    def __call__(self, output_tensor: torch.Tensor, input_tensor: torch.Tensor, **_: Any) -> None:
        self._gather(output_tensor, input_tensor)
