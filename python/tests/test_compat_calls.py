# also runs in: newest_libraries, oldest_libraries
"""The private names of PyTorch with which `mesh python` divides calls."""

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.flop_counter import FlopCounterMode

from gradmesh_engine.compat import torch_calls as compat


class Noting(torch.autograd.Function):
    @staticmethod
    def forward(ctx, tensor, note):
        ctx.note = note
        return tensor.clone()

    @staticmethod
    def backward(ctx, gradient):
        ctx.note()
        return gradient, None


def test_a_renumbered_node_runs_after_later_ones():
    order, weight = [], torch.ones(2, requires_grad=True) * 1
    number = compat.next_node_number() - 1
    early = Noting.apply(weight, lambda: order.append("early"))
    late = Noting.apply(weight, lambda: order.append("late"))
    compat.renumber_node(late, number)
    (early + late).sum().backward()
    assert order == ["early", "late"]


@pytest.mark.parametrize("retains", [False, True])
def test_a_backward_pass_is_recognized_with_its_option(retains):
    seen = []
    output = Noting.apply(torch.ones((), requires_grad=True), lambda: seen.append((compat.current_backward_pass(), compat.keeps_graph())))
    output.backward(retain_graph=retains)
    assert compat.current_backward_pass() is None and seen[0][0] is not None and seen[0][1] == retains


def test_contexts_that_repeat_or_watch_a_call_are_named():
    found = []

    def note(tensor):
        found.append(compat.describe_foreign_context())
        return tensor * 2

    note(torch.ones(2))
    with torch.inference_mode(), torch.device("cpu"):
        note(torch.ones(2))
    assert found == [None, None]
    torch.vmap(note)(torch.ones(2, 2))
    checkpoint(note, torch.ones(2, requires_grad=True), use_reentrant=False)
    with FlopCounterMode(display=False):
        note(torch.ones(2))
    assert all(word in text for word, text in zip(["vmap", "checkpoint", "FLOP"], found[2:], strict=True))
    # The newest PyTorch has no TorchScript.
    if hasattr(torch.jit, "trace"):
        torch.jit.trace(note, torch.ones(2), check_trace=False)
        assert "traced" in found[-1]


def test_the_compiler_is_taken_off_modules_and_functions():
    module, function = nn.Linear(1, 1), lambda x: x
    for value in (module, function):
        assert compat.without_compiler(torch.compile(value, backend="eager")) is value is compat.without_compiler(value)
    assert not compat.is_compiled_in_place(module)
    module.compile(backend="eager")
    assert compat.is_compiled_in_place(module)


def test_a_tensor_is_allocated_in_a_given_order():
    tensor = compat.empty_in_order([2, 3, 4, 5], [0, 2, 3, 1], torch.float16, torch.device("cpu"))
    assert tensor.is_contiguous(memory_format=torch.channels_last) and compat.address_of(tensor) == tensor.data_ptr()
    assert compat.is_ordinary(tensor) and not compat.is_ordinary(torch.ones(2).to_sparse())
    assert compat.is_mutable(torch.ops.aten.add_.Tensor) and not compat.is_mutable(torch.ops.aten.add.Tensor)


def test_only_a_plain_backward_pass_adds_to_every_grad():
    seen, weight = [], torch.ones((), requires_grad=True)
    for run in (torch.Tensor.backward, lambda loss: loss.backward(inputs=[weight]), lambda loss: torch.autograd.grad(loss, weight)):
        run(Noting.apply(weight, lambda: seen.append(compat.adds_to_grad())))
    assert seen == [True, False, False]


def test_each_access_to_a_gradient_is_reported_first():
    weight, accesses = nn.Parameter(torch.ones(2)), []
    with compat.watching_gradients(lambda: accesses.append(compat.gradient_of(weight))):
        weight.grad = torch.zeros(2)
        assert weight._grad is weight.grad
        del weight.grad
    assert [gradient is None for gradient in accesses] == [True, False, False, False]
    assert weight.grad is None and "grad" not in vars(nn.Parameter)
