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


def test_tensors_are_joined_and_written_back_without_a_new_version():
    tensors = [nn.Parameter(torch.arange(6.0).view(2, 3).T), torch.tensor(7.0)]
    vector = compat.flatten(tensors)
    assert vector.tolist() == [0, 3, 1, 4, 2, 5, 7]
    compat.copy_all(tensors, compat.unflatten(2 * vector, tensors))
    assert [tensors[0].tolist(), tensors[1].item()] == [[[0, 6], [2, 8], [4, 10]], 14]
    assert list(map(compat.version_of, tensors)) == [0, 0]


def test_an_unobserved_block_is_hidden_from_modes_autocast_and_autograd():
    weight = nn.Parameter(torch.ones(2, 2))
    with FlopCounterMode(display=False) as counter, torch.autocast("cpu"):
        with compat.unobserved():
            hidden = weight @ weight
        assert (hidden.dtype, hidden.requires_grad, counter.get_total_flops()) == (torch.float32, False, 0)
        assert (weight @ weight).dtype == torch.bfloat16 and counter.get_total_flops() == 16


def test_the_choice_of_kernels_is_restored_from_its_text():
    before = compat.kernel_settings()
    with torch.nn.attention.sdpa_kernel(torch.nn.attention.SDPBackend.MATH):
        changed = compat.kernel_settings()
    compat.set_kernel_settings(changed)
    assert not torch.backends.cuda.flash_sdp_enabled()
    compat.set_kernel_settings(before)
    assert torch.backends.cuda.flash_sdp_enabled()


def test_each_access_to_a_member_is_reported():
    model, names = nn.Sequential(nn.Linear(2, 2)), []
    with compat.watching_members(model[0], names.append):
        model(torch.ones(2))
    model(torch.ones(2))
    assert names == ["weight", "bias"]


def test_a_recurrent_layer_runs_inside_its_enclosure():
    names, layers = [], [nn.LSTM(2, 2), nn.GRU(2, 2), nn.RNN(2, 2)]
    with compat.enclosing_recurrent_layers(lambda name: names.append(name) or torch.no_grad()):
        assert not any(layer(torch.ones(3, 1, 2))[0].requires_grad for layer in layers)
    assert names == ["lstm", "gru", "rnn_tanh"]


def test_the_variables_of_the_environment_are_one_dictionary(monkeypatch):
    monkeypatch.setenv("GAIN", "3")
    assert compat.environment_variables()[b"GAIN"] == b"3"
