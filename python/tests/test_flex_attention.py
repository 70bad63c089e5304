"""FlexAttention stays compiled in a trial, although all other code runs eagerly."""

import pytest
import torch
from torch.nn.attention.flex_attention import flex_attention

from gradmesh_engine.step.loss_check import LossCheck


def test_flex_attention_has_all_its_gradients_in_a_trial():
    torch.manual_seed(0)
    values, bias = torch.randn(2, 1, 8, 16, requires_grad=True), torch.randn(8, requires_grad=True)
    expected = torch.autograd.grad(((values @ values.mT / 4 + bias).softmax(-1) @ values).square().sum(), [values, bias])
    try:
        flex_attention(values, values, values)
    except NotImplementedError:
        pytest.skip("this PyTorch has no backward pass for FlexAttention on a CPU")
    attend = torch.compile(flex_attention, backend="aot_eager")
    with LossCheck([values, bias], runs_backward=True, seed=0).trial(values, 2):
        attend(values, values, values, lambda score, _batch, _head, _query, key: score + bias[key]).square().sum().backward()
    torch.testing.assert_close((values.grad, bias.grad), expected, rtol=1e-4, atol=1e-4)
