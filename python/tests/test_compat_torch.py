# also runs in: newest_libraries, oldest_libraries
"""Each private name and each patch in compat/torch.py still means what the engine takes it for."""

import copy
import multiprocessing
import os
import signal
import socket
import warnings
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from split_replica import on_parts
from torch import nn
from torch.optim import lr_scheduler
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, IterableDataset, default_collate, get_worker_info

from gradmesh_engine.compat import torch as compat
from gradmesh_engine.errors import UsageError, is_lost_worker


class Computed:
    """A dataset whose samples a function returns."""

    def __init__(self, function):
        self.function = function

    def __len__(self):
        return 1

    def __getitem__(self, index):
        return self.function()


def in_own_process(function):
    return on_parts(1, lambda _: function())[0]


def test_the_base_classes_cover_all_layers_of_their_kind():
    def subclasses(base):
        return {name for name in nn.modules.__all__ if issubclass(getattr(nn, name), base)}

    assert subclasses(compat.BatchNorm) == {name for name in nn.modules.__all__ if "BatchNorm" in name}
    assert subclasses(compat.Dropout) == {name for name in nn.modules.__all__ if "Dropout" in name}


def test_memory_has_tensors_until_its_last_view_is_gone():
    view = torch.zeros(4).data[1:]
    storage = view.untyped_storage()
    assert compat.has_tensors(storage)
    del view
    assert not compat.has_tensors(storage)


def test_uncompiled_gives_the_module_itself():
    module = nn.Linear(2, 2)
    assert compat.uncompiled(torch.compile(module, backend="eager")) is module
    assert compat.uncompiled(module) is module


def test_without_compiling_postpones_the_compiler():
    graphs = []
    double = torch.compile(lambda x: 2 * x, backend=lambda graph, _inputs: graphs.append(graph) or graph.forward)
    with compat.without_compiling():
        assert double(torch.ones(1)) == 2
    assert graphs == []
    double(torch.ones(1))
    assert len(graphs) == 1


def test_version_of_rises_with_writes_and_not_with_reads():
    tensor = torch.zeros(2)
    before = compat.version_of(tensor)
    tensor.sum()
    tensor.data.add_(1)
    assert compat.version_of(tensor) == before
    tensor[:1].add_(1)
    assert compat.version_of(tensor) > before


def test_own_parameters_and_buffers_are_what_the_module_uses():
    module = nn.BatchNorm1d(2)
    module.child = nn.BatchNorm1d(2)
    assert compat.own_parameters(module) == dict(module.named_parameters(recurse=False))
    assert compat.own_buffers(module) == dict(module.named_buffers(recurse=False))
    compat.own_buffers(module)["running_mean"] = replacement = torch.ones(2)
    assert module.running_mean is replacement
    assert compat.own_parameters(nn.Linear.__new__(nn.Linear)) == {}


def test_is_persistent_agrees_with_the_state_dict():
    module = nn.Module()
    module.register_buffer("saved", torch.zeros(1))
    module.register_buffer("cache", torch.zeros(1), persistent=False)
    assert [name for name in ("saved", "cache") if compat.is_persistent(module, name)] == list(module.state_dict()) == ["saved"]


@pytest.mark.parametrize("chains", [False, True])
def test_inner_schedulers_are_those_that_were_given(chains):
    optimizer = torch.optim.SGD(nn.Linear(2, 2).parameters(), 0.1)
    parts = [lr_scheduler.ConstantLR(optimizer), lr_scheduler.ExponentialLR(optimizer, 0.5)]
    whole = lr_scheduler.ChainedScheduler(parts) if chains else lr_scheduler.SequentialLR(optimizer, parts, [2])
    assert compat.inner_schedulers(whole) == parts
    assert compat.inner_schedulers(parts[0]) == []


def test_mark_stepped_silences_the_warning_about_the_order():
    plain, marked = (lr_scheduler.StepLR(torch.optim.SGD(nn.Linear(2, 2).parameters(), 0.1), 1) for _ in range(2))
    with pytest.warns(UserWarning, match=r"before `optimizer.step\(\)`"):
        plain.step()
    compat.mark_stepped(marked.optimizer)
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        marked.step()


@pytest.mark.parametrize("is_reentrant", [False, True])
def test_reached_leaves_are_those_that_get_a_gradient_unless_a_reentrant_checkpoint_hides_them(is_reentrant):
    used, detached = (torch.ones(1, requires_grad=True) for _ in range(2))
    output = checkpoint(torch.sin, used * detached.detach(), use_reentrant=is_reentrant)
    assert compat.reached_leaves(output) == (None if is_reentrant else {used})


def test_argument_names_are_the_operators_keywords():
    operator = torch.ops.aten.native_dropout.default
    assert compat.argument_names(operator) == ["input", "p", "train"]
    assert operator(input=torch.ones(1), p=1.0, train=True)[0] == 0


def test_loader_attributes_change_the_batches_only_inside_the_block():
    loader = DataLoader(range(4), batch_size=2)
    with compat.loader_attributes(loader, {"batch_sampler": [[3, 0, 1]], "collate_fn": list}):
        assert list(loader) == [[3, 0, 1]]
    assert [batch.tolist() for batch in loader] == [[0, 1], [2, 3]]


def test_each_batch_and_each_read_of_a_loader_can_be_intercepted():
    loader = DataLoader(range(4), batch_size=2, collate_fn=list)

    def read_reversed(_fetcher, dataset, collate, indices, read):
        assert (dataset, collate) == (range(4), list)
        return read(indices[::-1])

    with compat.intercepting_reads(read_reversed), compat.intercepting_batches(lambda take: [*take(), "end"]):
        assert list(loader) == [[1, 0, "end"], [3, 2, "end"]]
    assert list(loader) == [[0, 1], [2, 3]]


def test_indexed_dataset_makes_the_loader_of_a_stream_use_indices():
    class Letters(IterableDataset):
        def __iter__(self):
            return iter("ab")

    loader = DataLoader(Letters(), batch_size=2)
    with compat.loader_attributes(loader, {**compat.INDEXED_DATASET, "dataset": "xyz", "batch_sampler": [[2, 0]]}):
        assert list(iter(loader)) == [["z", "x"]]
    assert list(iter(loader)) == [["a", "b"]]


def test_persistent_iterator_keeps_workers_apart_from_the_loaders_own():
    loader = DataLoader(Computed(os.getpid), num_workers=1, persistent_workers=True, multiprocessing_context="fork")
    attributes = {compat.PERSISTENT_ITERATOR: None}

    def other_worker():
        with compat.loader_attributes(loader, attributes):
            return list(loader)

    own, other = list(loader), other_worker()
    assert own != other
    assert (list(loader), other_worker()) == (own, other)


def test_forked_workers_override_the_loaders_context():
    # A spawned worker could not get a lambda.
    dataset = Computed(lambda: type(multiprocessing.current_process()).__name__)
    loader = DataLoader(dataset, num_workers=1, multiprocessing_context="spawn")
    with compat.loader_attributes(loader, compat.forked_workers()):
        assert list(loader) == [["ForkProcess"]]


@pytest.mark.parametrize("has_had_workers", [False, True])
def test_a_dead_worker_is_reported_only_when_a_batch_is_wanted(has_had_workers):
    def run():
        loader = DataLoader(Computed(os.getpid), num_workers=1, persistent_workers=True, multiprocessing_context="fork", collate_fn=sum)
        if has_had_workers:
            list(DataLoader([0], num_workers=1, multiprocessing_context="fork"))
        compat.ignore_worker_signals()
        (worker,) = loader
        assert signal.getsignal(signal.SIGCHLD) == signal.SIG_DFL
        os.kill(worker, signal.SIGKILL)
        os.waitid(os.P_PID, worker, os.WEXITED | os.WNOWAIT)
        with pytest.raises(RuntimeError) as raised:
            list(loader)
        return is_lost_worker(raised.value)

    assert in_own_process(run)


def test_collating_in_private_memory_lasts_for_the_block():
    def collate(samples):
        with compat.collating_in_private_memory():
            inside = default_collate(samples).is_shared()
        return inside, default_collate(samples).is_shared(), get_worker_info().id

    assert list(DataLoader([torch.ones(1)], num_workers=1, multiprocessing_context="fork", collate_fn=collate)) == [(False, True, 0)]


def test_intercepting_backward_sees_only_outer_passes_and_ends():
    weight, seen, original = torch.ones(1, requires_grad=True), [], torch.autograd.backward

    def on_backward(tensors, run):
        seen.append((tensors, weight.grad))
        run()

    loss = checkpoint(lambda x: 3 * x, weight, use_reentrant=True)
    with compat.intercepting_backward(on_backward):
        loss.backward(torch.tensor([2.0]))
    assert seen == [(loss, None)]
    assert weight.grad == 6
    assert torch.autograd.backward is original


def test_gloo_on_loopback_sums_and_listens_only_there_and_has_its_timeout(tmp_path):
    def listening():
        addresses = []
        for descriptor in map(int, os.listdir("/proc/self/fd")):
            path = f"/proc/self/fd/{descriptor}"
            if os.path.exists(path) and os.readlink(path).startswith("socket:"):
                with socket.socket(fileno=os.dup(descriptor)) as own:
                    if own.family != socket.AF_UNIX and own.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
                        addresses.append(own.getsockname()[0])
        return set(addresses)

    def member(rank):
        group = compat.gloo_on("127.0.0.1", dist.FileStore(str(tmp_path / "store"), 2), rank, 2, timedelta(seconds=77))
        values = torch.tensor([1.0 + rank])
        group.allreduce([values]).wait()
        return group, values.item()

    def run():
        with ThreadPoolExecutor(2) as threads:
            groups, sums = zip(*threads.map(member, range(2)), strict=True)
        return sums, listening(), groups[0].options._timeout.seconds

    assert in_own_process(run) == ((3, 3), {"127.0.0.1"}, 77)


def test_forbid_process_groups_says_what_to_do(monkeypatch):
    monkeypatch.setattr(dist, "init_process_group", dist.init_process_group)
    compat.forbid_process_groups()
    with pytest.raises(UsageError, match="remove that, or use mesh run"):
        dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    assert not dist.is_initialized()


def test_another_initial_seed_leaves_the_numbers_alone():
    torch.manual_seed(3)
    expected = torch.rand(4)
    torch.manual_seed(3)
    compat.set_initial_seed(7)
    assert torch.initial_seed() == 7
    assert torch.equal(torch.rand(4), expected)


def test_many_tensors_are_copied_at_once():
    pairs = [(torch.zeros(size), torch.rand(size)) for size in (1, 3)]
    compat.copy_all(pairs)
    assert all(target.all() and torch.equal(target, source) for target, source in pairs)


def test_operators_on_many_tensors_equal_those_on_each():
    tensors = [torch.rand(3, 5).T, torch.rand(()), torch.rand(7)]
    halves = [tensor.half().requires_grad_() for tensor in tensors]
    with torch.autocast("cpu"):
        flat = compat.flatten_all(halves)
    sums = [torch.add(tensor, half, alpha=3) for tensor, half in zip(tensors, halves, strict=True)]
    actual = [compat.unflatten_all(flat, halves), compat.add_all(tensors, halves, 3), compat.divide_all(tensors, 0.3)]
    torch.testing.assert_close(actual, [halves, sums, [tensor / 0.3 for tensor in tensors]], rtol=0, atol=0)
    assert not any(tensor.requires_grad for results in actual for tensor in results)


@pytest.mark.filterwarnings("ignore:The epoch parameter")
@pytest.mark.parametrize("optimizer_class", [torch.optim.Adam, torch.optim.AdamW])
def test_a_portable_state_has_the_same_keys_in_each_version_and_continues_the_training(optimizer_class):
    def build():
        weight = torch.nn.Parameter(torch.ones(3))
        optimizer = optimizer_class([weight], lr=0.1, weight_decay=0.5)
        parts = [lr_scheduler.LinearLR(optimizer, total_iters=3), lr_scheduler.ExponentialLR(optimizer, 0.5)]
        return weight, optimizer, lr_scheduler.SequentialLR(optimizer, parts, [3])

    def train(weight, optimizer, scheduler, steps):
        for _ in range(steps):
            weight.grad = weight.detach().sin()
            optimizer.step()
            scheduler.step()

    first, second = build(), build()
    train(*first, 2)
    states = copy.deepcopy([compat.portable_state(value) for value in first[1:]])
    keys = "lr betas eps weight_decay amsgrad maximize foreach capturable differentiable fused initial_lr params"
    assert list(states[0]["param_groups"][0]) == sorted(keys.split())
    assert list(states[1]["_schedulers"][1]) == ["_get_lr_called_within_step", "_last_lr", "_step_count", "base_lrs", "gamma", "last_epoch"]
    second[0].data.copy_(first[0])
    for value, state in zip(second[1:], states, strict=True):
        value.load_state_dict(state)
    train(*first, 4)
    train(*second, 4)
    assert torch.equal(first[0], second[0])
