# also runs in: divided, oldest_libraries
"""A steady call of `mesh python` runs without its trace, and still gives plain Python's results when something changes."""

import os

import pytest
from divided.harness import compare, run
from divided.small_loop import loop

pytest.importorskip("cloudpickle")

LATE = 1030 if os.environ.get("GRADMESH_TEST_ALL_CASES") else 20
# Each has the lines of `forward`, and what the script does once before a late call.
CHANGES = {
    "attribute": ("h = h - h.mean(0) if self.weight else h", "model.weight = 1.0"),
    "global": ("h = h - h.mean(0) if globals().get('is_late') or is_late else h", "is_late = True"),
    "value in the script's rows": ("h = h / 2 if x.max() > 8 else h", "x[0, 0] = 20"),
    "value in the trainer's rows": ("h = h / 2 if x.max() > 8 else h", "x[5, 0] = 20"),
    "value of a buffer": ("h = h - h.mean(0) if self.count > 0.5 else h", "model.count += 1"),
    "effect of a value": ("if (x > 8).any(): self.kept.append(1)", "x[5, 0] = 20"),
    "function of a library": ("h = F.gelu(h)", "F.gelu = F.silu"),
    "method of a layer": ("pass", "nn.Linear.forward = lambda layer, x: F.linear(x - x.mean(0), layer.weight)"),
    "method of tensors": ("pass", "torch.Tensor.tanh = torch.Tensor.sin"),
    "default of a function": ("h = F.leaky_relu(h)", "F.leaky_relu.__defaults__ = (0.5, False)"),
    "variable": ("h = h * float(os.environ.get('GAIN', 1))", "os.environ['GAIN'] = '3'"),
    "file": ("h = h * 2 if os.path.exists('flag.txt') else h", "open('flag.txt', 'w').close()"),
    "hook": ("pass", "model.first.register_forward_hook(lambda m, i, o: model.kept.append(o.shape))"),
    "global hook": ("pass", "nn.modules.module.register_module_forward_hook(lambda m, i, o: o - o.mean(0))"),
    "mode of a layer": ("h = h if self.first.training else h.flip(0)", "model.first.eval()"),
    "frozen weight": ("pass", "model.first.requires_grad_(False)"),
    "weight's data": ("pass", "model.first.weight.data = torch.ones(6, 5)"),
    "rows": ("h = h - h.mean(0) if len(h) > 6 else h", "x, y = x.repeat(2, 1), y.repeat(2)"),
    "labels": ("return self.last(h) + 0 * self.count, F.cross_entropy(self.last(h), y)", "y[:2] = -100"),
}


@pytest.mark.parametrize("name", CHANGES)
def test_a_change_after_many_steady_calls_gives_plain_results(tmp_path, name):
    forward, change = CHANGES[name]
    loss = "out[1]" if name == "labels" else "F.cross_entropy(out, y)"
    result = compare(tmp_path, loop(forward, "is_late = False", f"if step == {LATE}: {change}", loss, steps=LATE + 3))
    assert result.divided["Net in training"] >= LATE
    # A call that asks the operating system is always traced.
    assert result.steady == 0 if name == "file" else result.steady >= LATE - 6


def test_a_compiled_module_runs_compiled_in_its_steady_parts(tmp_path):
    before = """
    # Once Lightning is imported, the module refers to its backend. A count in the script's variables would be a change of the module.
    import sys
    sys.runs = []
    def backend(graph, _):
        return lambda *given: (sys.runs.append(1), graph(*given))[1]
    model = torch.compile(model, backend=backend)
    """
    result = compare(tmp_path, loop("pass", before, after="print(len(sys.runs) >= 12)", steps=16))
    assert result.whole == {} and "True" in result.printed


def test_a_recurrent_network_over_many_lengths_is_divided(tmp_path):
    source = """
    class Net(nn.Module):
        def __init__(self):
            super().__init__()
            self.layer, self.cell = nn.LSTM(3, 4, batch_first=True), nn.GRUCell(4, 4)
        def forward(self, x):
            state = x.new_zeros(len(x), 4)
            for h in self.layer(x)[0].unbind(1):
                state = self.cell(h, state)
            return state
    model = Net()
    for length in range(3, 20):
        model(torch.randn(6, length, 3)).square().mean().backward()
        print(model.cell.weight_hh.grad.norm().item())
    """
    result = compare(tmp_path, source)
    assert (result.lines, result.whole) == ([], {})


@pytest.mark.parametrize("schedule", [None, {2: "kill"}, {2: "kill", 3: "kill"}])
def test_a_call_after_the_script_has_restored_its_generator_has_the_earlier_noise(tmp_path, schedule):
    source = """
    model = nn.Sequential(nn.Linear(4, 50), nn.Dropout(0.5))
    for step in range(5):
        x, state = torch.randn(9, 4), torch.get_rng_state()
        with torch.no_grad():
            first = model(x)
        event()
        torch.set_rng_state(state)
        second = model(x)
        assert torch.equal(first, second)
        second.sum().backward()
    """
    result = run(tmp_path / "run", source, 2, schedule)
    assert result.error is None and result.divided["Sequential in training mode without gradients"] >= 3
