# also runs in: newest_libraries
"""Each private name and each patch of PyTorch that splitting a model needs still means what the engine takes it for."""

import os
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from split_replica import on_parts
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, Shard, debug
from torch.overrides import TorchFunctionMode
from torch.testing import assert_close

from gradmesh_engine.compat import torch_distributed as compat
from gradmesh_engine.compat import torch_tensors as tensors
from gradmesh_engine.devices.backends import open_backend


class SecondOfTwo(dist.ProcessGroup):
    """A group that is enough for sharding, but has no collectives."""

    group_name = "test-second-of-two"

    def __init__(self):
        super().__init__(1, 2)


@pytest.fixture(scope="module")
def mesh():
    group = SecondOfTwo()
    yield compat.mesh_of(group, "cpu")
    # Meshes of one shape count as equal, so these caches would hand this one to the trainers that later tests fork.
    debug._clear_python_sharding_prop_cache()
    debug._clear_fast_path_sharding_prop_cache()


def gather_twice(output, own):
    output.copy_(own.clone().repeat(2))


def unit_of(module, mesh):
    fully_shard(module, mesh=mesh, reshard_after_forward=True)
    unit = compat.FsdpUnit(module)
    unit.gather_with(gather_twice)
    return unit


def test_the_collectives_of_a_backend_and_its_timeout():
    def part(peers):
        backend = open_backend(os.path.join(peers.folder, "store"), peers.index, 2, torch.device("cpu"), timedelta(days=1))
        gathered, own = torch.empty(2), torch.empty(1)
        compat.start_all_gather(backend, gathered, torch.tensor([1.0 + peers.index])).wait()
        compat.start_reduce_scatter(backend, own, gathered).wait()
        backend.set_timeout(timedelta(milliseconds=50))
        if peers.index == 0:
            with pytest.raises(RuntimeError, match=r"(?i)timed out|timeout"):
                backend.allreduce([torch.zeros(1)]).wait()
        peers.gather(b"")
        return gathered.tolist(), own.item()

    assert on_parts(2, part) == [([1, 2], 2), ([1, 2], 4)]


def test_finished_work_has_its_result():
    work = compat.finished_work([torch.ones(1)])
    work.wait()
    assert work.get_future().value() == [torch.ones(1)]


def test_mesh_of_needs_no_default_group(mesh):
    assert not dist.is_initialized()
    assert (mesh.size(), mesh.get_rank(), mesh.get_local_rank(), mesh.get_group().rank()) == (2, 1, 1, 1)


def test_local_tensor_and_reading_whole_tensors(mesh):
    rows = torch.ones(1)
    sharded = DTensor.from_local(rows, mesh, [Shard(0)])
    assert compat.local_tensor(sharded).data_ptr() == rows.data_ptr() and compat.local_tensor(rows) is rows
    before = dict(vars(DTensor))
    with compat.reading_whole_tensors(lambda _: torch.tensor(7.0)):
        assert [sharded.item(), sharded.tolist(), sharded.numpy(), int(sharded), float(sharded), f"{sharded:.0f}"] == [7] * 5 + ["7"]
        assert sharded and sharded.__reduce_ex__(2)[0] is rows.__reduce_ex__(2)[0]
    assert dict(vars(DTensor)) == before


def test_an_fsdp_parameter_computes_with_the_rows_that_it_holds(mesh):
    module = nn.Module()
    module.even, module.padded = nn.Parameter(torch.zeros(4)), nn.Parameter(torch.zeros(3))
    module.forward = lambda: torch.cat([module.even, module.padded])
    even, padded = unit_of(module, mesh).parameters
    assert even.sharded is module.even and even.gathered is None
    assert (even.is_padded, padded.is_padded) == (False, True)
    rows = torch.tensor([1.0, 2])
    even.hold(rows)
    padded.hold(torch.tensor([3.0]))
    assert padded.padded_rows.tolist() == [3, 0]
    assert module().tolist() == [1, 2, 1, 2, 3, 0, 3]
    rows += 4
    assert module().tolist()[:2] == compat.local_tensor(module.even).tolist() == [5, 6]
    assert even.gathered.shape == (4,)


def test_an_fsdp_unit_with_mixed_types_reports_its_passes_and_gathers_its_padded_rows(mesh):
    module = nn.Linear(2, 3)
    module.bias = nn.Parameter(module.bias.bfloat16())
    module.forward = lambda x: x @ module.weight.T + module.bias
    unit, events = unit_of(module, mesh), []

    def gather(output, own):
        assert torch.equal(own.view(torch.uint8), torch.cat([parameter.padded_rows.view(torch.uint8) for parameter in unit.parameters]))
        events.append("gather")
        gather_twice(output, own)

    def take_gradients():
        events.append([parameter.gathered.grad.flatten().tolist() for parameter in unit.parameters])
        for parameter in unit.parameters:
            parameter.gathered.grad = None

    unit.allow_mixed_types()
    unit.gather_with(gather)
    unit.watch_gathers(lambda is_backward, _: events.append(is_backward), lambda: events.append("gathered"))
    unit.watch_backward(take_gradients, lambda: events.append("end"))
    with torch.inference_mode():
        module(torch.ones(2))
    events.clear()
    module(torch.tensor([1.0, 2])).sum().backward()
    assert events == [False, "gather", "gathered", True, "gather", "gathered", [[1, 2] * 3, [1] * 3], "end"]
    assert module.weight.grad is None


def test_forget_forward_passes_ends_the_gathering_ahead(mesh):
    model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2))
    units, gathers = [unit_of(layer, mesh) for layer in model], []
    fully_shard(model, mesh=mesh)
    units[0].forget_forward_passes()
    units[0].watch_gathers(lambda is_backward, _: gathers.append(is_backward), lambda: None)
    for forgets, wanted in [(False, [False, True]), (True, [False])]:
        gathers.clear()
        hidden = []
        with model[0].register_forward_hook(lambda _layer, _inputs, output, hidden=hidden: hidden.append(output.detach()) or hidden[0]):
            output = model(torch.ones(2))
        for unit in units * forgets:
            unit.forget_forward_passes()
        model.set_requires_gradient_sync(False)
        output.sum().backward()
        assert gathers == wanted


def test_keep_class_name(mesh):
    class Own(nn.Linear):
        pass

    module = fully_shard(Own(2, 2), mesh=mesh)
    compat.keep_class_name(module, Own)
    assert (type(module).__name__, type(module).__module__) == ("Own", __name__) and type(module) is not Own


def test_swap_tensors_keeps_identities_and_hooks_and_share_hooks_passes_them_on():
    parameter, seen = nn.Parameter(torch.empty(2, device="meta")), []
    assert not tensors.has_hooks(parameter)
    handle = parameter.register_hook(lambda gradient: 3 * gradient)
    parameter.register_post_accumulate_grad_hook(lambda tensor: seen.append(tensor.grad.tolist()))
    tensors.swap_tensors(parameter, nn.Parameter(torch.ones(2)))
    other = nn.Parameter(torch.ones(1))
    tensors.share_hooks(parameter, other)
    parameter.sum().backward()
    handle.remove()
    other.sum().backward()
    assert tensors.has_hooks(other) and seen == [[3, 3], [1]]


def test_base_of_and_its_getter():
    whole, functions = torch.ones(2), []
    view = whole[:1]

    class Recording(TorchFunctionMode):
        def __torch_function__(self, function, _types, args=(), kwargs=None):
            functions.append(function)
            return function(*args, **(kwargs or {}))

    with Recording():
        assert tensors.base_of(view) is whole
        assert view.ndim == 1
    assert tensors.base_of(whole) is None
    assert [tensors.is_base_getter(function) for function in functions] == [True, False]


def test_a_wrapper_tensor_gets_its_operators():
    class Sevens(tensors.WrapperTensor):
        @classmethod
        def __torch_dispatch__(cls, func, types, args=(), kwargs=None):
            return func(*tensors.tree_map_only(cls, lambda tensor: torch.full(tensor.shape, 7.0), args), **(kwargs or {}))

    result = Sevens.without_memory([2], torch.float32, torch.device("cpu")) + 1
    assert type(result) is torch.Tensor and result.tolist() == [8, 8]


def test_a_dispatch_mode_sees_operators_and_what_they_write():
    target, seen = torch.ones(2), []

    class Recording(tensors.DispatchMode):
        def __torch_dispatch__(self, func, types, args=(), kwargs=None):
            written = tensors.written_tensors(func, args, kwargs or {})
            seen.append((func in tensors.COPYING, [tensor is target for tensor in written]))
            return func(*args, **(kwargs or {}))

    with Recording():
        torch.neg(target.double().float().clone(), out=target).add_(1)
        with tensors.without_dispatch_modes():
            target.zero_()
    assert seen == [(True, [])] * 3 + [(False, [True])] * 2
    assert tensors.is_composite(torch.ops.aten.to.dtype) and not tensors.is_composite(torch.ops.aten.view.default)


def test_trees_are_flattened_and_rebuilt():
    leaves, structure = tensors.tree_flatten({"a": [1, (2,)]})
    assert isinstance(structure, tensors.TreeSpec) and leaves == tensors.tree_leaves({"a": [1, (2,)]}) == [1, 2]
    assert tensors.tree_unflatten([3, 4], structure) == {"a": [3, (4,)]}


def test_move_own_tensors_affects_one_module():
    module = nn.Linear(2, 2)
    module.child = nn.Linear(2, 2)
    tensors.move_own_tensors(module, torch.device("meta"))
    assert module.weight.is_meta and not module.child.weight.is_meta


def test_intercepting_moves_notes_devices_and_changes_types():
    module, moves, before = nn.Linear(2, 2), [], dict(vars(nn.Module))
    with tensors.intercepting_moves(lambda _module, device: moves.append(str(device))):
        module.to("cuda", torch.float64).cuda(1).cuda()
    assert moves == ["cuda", "cuda:1", "cuda"] and module.weight.is_cpu and module.weight.dtype == torch.float64
    assert dict(vars(nn.Module)) == before


def test_replacing_total_norm_reaches_clip_grad_norm():
    clip = nn.utils.clip_grad_norm_
    parameter = nn.Parameter(torch.zeros(1))
    parameter.grad = torch.ones(1)
    with tensors.replacing_total_norm(lambda *_: torch.tensor(4.0)):
        assert clip([parameter], 1) == nn.utils.get_total_norm([]) == 4
    assert_close(clip([parameter], 1), torch.tensor(0.25))
