# also runs in: oldest_libraries
"""Loops that are written to mislead the checks of `mesh python` give plain Python's results, and the script is told why."""

import pytest
import torch
from divided.harness import compare
from divided.small_loop import loop

pytest.importorskip("cloudpickle")


def own_backward(result):
    return f"""
class Own(torch.autograd.Function):
    forward = staticmethod(lambda ctx, h: h.clone())
    backward = staticmethod(lambda ctx, g: {result})
"""


OWN, SPIKE = "h = Own.apply(h)", "F.cross_entropy(out, y) * (1e4 if step == 6 else 1)"
LATE_LABELS = "y[:2] = -100 if step > 4 else y[:2]"
# Each has its script, a part of the line that says why, and the number of its ten calls that are divided all the same.
TRAPS = {
    "mean of the batch": (loop("h = h - h.mean(0)"), "interact in mean()", 0),
    "detached statistic": (loop("h = h / h.std().detach()"), "interact in std()", 0),
    "similarities": (loop("h = (h @ h.T).softmax(1) @ h"), "interact in mm()", 0),
    "running sum behind a gate": (loop("h = h + self.gate.detach() * h.cumsum(0)"), "interact in cumsum()", 0),
    "neighbours behind a gate": (loop("h = h + self.gate * torch.cat([h[1:], h[:1]])"), "interact", 0),
    "position in the batch": (loop("h = h * torch.linspace(1, 2, len(h))[:, None]"), "its output differs", 0),
    "size of the batch": (loop("h = h / len(h)"), "its output differs", 0),
    "weight that leaves zero": (loop("h = h + self.weight * h.mean(0)", during="model.weight = 0.1 * (step > 5)"), "interact", 0),
    "limit that is reached later": (loop("h = h / max(1, x.norm().item() / 12)", during="x *= 1 + step / 2"), "reads a value", 0),
    "branch on a maximum": (loop("h = h / 2 if x.max() > 8 else h", during="x[0, 0] += 20 * (step > 5)"), "differs", 6),
    "branch in the trainer's rows": (loop("h = h / 2 if x.max() > 8 else h", during="x[5, 0] += 20 * (step > 5)"), "differs", 6),
    "branch at a late step": (loop("h = h - h.mean(0).detach() if step > 6 else h"), "interact", 7),
    "statistic through NumPy": (loop("h = h - float(x.numpy().mean())"), "out of PyTorch", 0),
    "late statistic through a list": (loop("h = h * (max(x[:, 0].tolist()) if step > 6 else 1.0)"), "the number", 7),
    "loop over the rows": (loop("h = torch.stack([row * 2 for row in h])"), "stays whole", 0),
    "stored loss": (loop("self.aux = h.square().mean()", loss="F.cross_entropy(out, y) + model.aux"), "stays whole", 0),
    "list": (loop("self.kept.append(len(h))"), "changes self.kept", 0),
    "late list": (loop("if step > 5: self.kept.append(h.detach())", after="print(torch.cat(model.kept).sum().item())"), "changes", 6),
    "rare count": (
        loop("if (x > 8).any(): self.weight += 1", during="x[5, 0] += 20 * (step > 6)", after="print(model.weight)"),
        "changes",
        7,
    ),
    "buffer that counts rows": (loop("self.count += len(h)"), "in place", 0),
    "buffer that counts rare values": (loop("self.count += (x > 8).sum()", during="x[::3, 0] += 20 * (step > 5)"), "in place", 0),
    "attribute that counts rare values": (
        loop("self.weight = self.weight + (x > 8).sum()", during="x[::3, 0] += 20 * (step > 5)", after="print(model.weight)"),
        "changes self.weight",
        0,
    ),
    "counter that begins to count rows": (
        loop("self.weight += len(h) if step > 5 else 1", before="model.weight = 2", after="print(model.weight)"),
        "changes self.weight",
        6,
    ),
    "backward pass inside": (loop("self.last(self.first(x)).mean().backward()", loss="out.mean()"), "calls backward()", 0),
    "buffer through data": (loop("self.count.data = self.count.data + 1"), "a parameter, a buffer", 0),
    "array": (loop("seen[0] += 1", before="import numpy; seen = numpy.zeros(2)", after="print(seen)"), "changes seen", 0),
    "argument": (loop("x.mul_(2)\nh = self.first(x)"), "in place", 0),
    "print": (loop("if step > 5: print(h.shape)"), "prints", 6),
    "file": (loop("if step > 5:\n    with open('rows.txt', 'a') as file: file.write(f'{len(h)} ')"), "writes a file", 6),
    "open file": (loop("if step > 5: log.write(f'{len(h)} ')", before="log = open('rows.txt', 'w')", after="log.close()"), "log (a", 6),
    "saved tensor": (loop("if step > 7: torch.save(h.detach(), 'h.pt')"), "writes a file", 8),
    "log": (loop("logging.warning(len(h))", before="logging.basicConfig(filename='log.txt')"), "writes to a log", 0),
    "lock": (loop("with self.lock: h = h * 2", before="model.lock = threading.Lock()"), "self.lock (a lock)", 0),
    "Python's generator": (loop("h = h * random.random()"), "stays whole", 0),
    "noise for all rows": (loop("h = h + torch.randn(6)"), "same noise", 0),
    "permutation": (loop("h = h + h[torch.randperm(len(h))]"), "stays whole", 0),
    "late hook": (
        loop(
            "pass",
            during="if step == 6: model.first.register_forward_hook(lambda m, i, o: model.kept.append(o.shape))",
            after="print(model.kept)",
        ),
        "changes",
        6,
    ),
    "late hook of a gradient": (
        loop("if step > 5: h.register_hook(lambda g: self.kept.append(g.shape))", after="print(model.kept)"),
        "register_hook()",
        6,
    ),
    "backward hook that logs now and then": (
        loop("pass", before="model.last.register_full_backward_hook(lambda m, i, o: print(o[0].shape) if step % 4 == 3 else None)"),
        "backward hook",
        0,
    ),
    "norm that is clipped later": (loop(OWN, own_backward("g * (50 / g.norm()).clamp(max=1)"), loss=SPIKE), "the gradient of first", 0),
    "weight's gradient that is clipped later": (
        loop("h = F.linear(x, Own.apply(self.first.weight))", own_backward("g.clamp(-50, 50)"), loss=SPIKE),
        "the gradient of first.weight",
        0,
    ),
    "factor that is set between the passes": (
        loop(OWN, own_backward("-factor * g") + "factor = 1.0", loss="F.cross_entropy(out, y); factor = step / 3"),
        "changes factor between",
        # A factor of 0, of 1 and of any other value are three kinds of calls.
        3,
    ),
    "gradient by frequency": (
        loop(
            "h = h + self.table(y)",
            "model.table = nn.Embedding(6, 6, scale_grad_by_freq=True)",
            "y = y if step else torch.arange(6)",
            loss="out.square().mean()",
        ),
        "interact in embedding()",
        0,
    ),
    "hardest rows": (loop("return h.sum(1).topk(len(h) * (3 - step // 5) // 3).values.mean()", loss="out"), "interact in topk()", 0),
    "number of labels": (loop("h = h * len((x > 8).unique())", during="x[::3, 0] += 20 * (step > 5)"), "interact in unique2()", 0),
    "dimension that changes": (loop("h = h.softmax(1 - (step > 5))"), "interact in softmax()", 6),
    "half of the batch": (loop("h = torch.cat([h[: len(h) // 2], h[len(h) // 2 :] * (1.0 + (step > 5))])"), "interact in slice()", 0),
    "attribute of an argument": (loop("h = h * getattr(x, 'gain', 1)", during="x.gain = step"), "the attribute gain", 0),
    "attribute of an output": (loop("out = self.last(h); out.extra = h; return out", loss="out.extra.mean()"), "the attribute extra", 0),
    "retained gradient": (
        loop("h.retain_grad(); return self.last(h), h", loss="out[0].mean()", after="print(out[1].grad)"),
        "retain_grad",
        0,
    ),
    "argument that gets a gradient": (loop("h = self.first(x.requires_grad_())", after="print(x.grad)"), "or an argument", 0),
    "hook of an unused head": (
        loop("return self.last(h), h", "model.last.weight.register_hook(lambda g: g.clamp(-1, 1))", loss="out[1].mean()"),
        "has a hook",
        0,
    ),
    "separate backward passes with batch normalization": (
        loop(
            "return self.norm(h), self.last(y)",
            "w, model.norm = torch.ones((), requires_grad=True), nn.BatchNorm1d(6)",
            "x, y = (x * w).sin(), (torch.randn(6, 6) * w).sin()",
            "(out[0].mean().backward(), out[1].mean())[1]",
        ),
        "separate arguments",
        0,
    ),
    "separate argument that a checkpoint hides": (
        loop(
            "return checkpoint(lambda h: h * y.sum(1, True), h, use_reentrant=True), self.last(y.clone())",
            "from torch.utils.checkpoint import checkpoint; w = torch.ones((), requires_grad=True)",
            "x, y = (x * w).sin(), torch.randn(6, 6) + w",
            "out[0].mean()",
            "print(w.grad.item())",
        ),
        "separate arguments",
        0,
    ),
    "vectorized Jacobian": (
        loop("pass", during="print(torch.autograd.functional.jacobian(lambda x: model(x, y), x, vectorize=True).norm().item())"),
        "a batch of gradients",
        11,
    ),
    "TorchScript": (
        loop("h = self.inner(h)", "model.inner = torch.jit.script(nn.Linear(6, 6))", "model.inner(torch.ones(6))"),
        "TorchScript",
        0,
    ),
    "compiled checkpoint without gradients": (
        loop(
            "h = h + checkpoint(self.first, x, use_reentrant=True)",
            "from torch.utils.checkpoint import checkpoint; model = torch.compile(model, backend='eager')",
        ),
        "use_reentrant=False",
        0,
    ),
    "print inside a checkpoint": (
        loop(
            "h = checkpoint(lambda h: (step > 5 and print(h.shape), h.tanh())[1], h, use_reentrant=False)",
            "import gc; gc.disable(); from torch.utils.checkpoint import checkpoint",
        ),
        "prints",
        6,
    ),
    "global hook": (
        loop("pass", before="nn.modules.module.register_module_forward_hook(lambda m, i, o: print(o.shape))"),
        "global hook",
        0,
    ),
    "gradient that is normalized": (loop("h.register_hook(lambda g: g / g.norm())"), "the gradient of first.weight", 0),
    "patched library": (loop("h = F.gelu(h)", during="if step == 6: F.gelu = F.silu"), "patches a library", 6),
    "patched constant": (
        loop("h = F.softsign(h) * 2", during="if step == 6: F.softsign = lambda t: t / (t.abs() + 2)"),
        "the number 2 in one part",
        6,
    ),
    "variable": (loop("h = h * float(os.environ.get('GAIN', 1))", during="if step == 6: os.environ['GAIN'] = '3'"), "the number 3", 6),
    "maximum as an output": (loop("return self.last(h), h.max()", loss="F.cross_entropy(out[0], y) + out[1]"), "no sum or mean", 0),
    "number as an output": (loop("return self.last(h), len(h)", loss="F.cross_entropy(out[0], y) / out[1]"), "other than tensors", 0),
    "root of a mean": (loop("return self.last(h).square().mean().sqrt()", loss="out"), "no sum or mean", 0),
    "constant beside a sum": (loop("return self.last(h).square().sum() + self.weight * self.last.weight.norm()", loss="out"), "no sum", 0),
    "tokens beside samples": (
        loop("return F.cross_entropy(self.last(h), y) + 1e-9 * h.mean()", during=LATE_LABELS, loss="out"),
        "average over different things",
        5,
    ),
    "part without labels": (
        loop("return F.cross_entropy(self.last(h), y)", during="y[3:] = -100 if step > 6 else 0", loss="out"),
        "nothing",
        7,
    ),
    "second derivative": (
        loop("pass", during="x.requires_grad_()", loss="torch.autograd.grad(out.square().sum(), x, create_graph=True)[0].square().sum()"),
        "second derivative",
        1,
    ),
    "gradient of an earlier output": (
        loop(
            "return self.last(h), h", loss="out[0].mean() * torch.autograd.grad(out[0].tanh().sum(), out[1], retain_graph=True)[0].norm()"
        ),
        "looks at the gradient of an output",
        1,
    ),
    "hook on an earlier output": (
        loop(
            "return self.last(h), h", loss="(out[1].register_hook(lambda g: g / g.norm()), F.cross_entropy(out[0], y) + out[1].mean())[1]"
        ),
        "looks at the gradient of an output",
        1,
    ),
    "view of another output": (
        loop("out = self.last(h); return out, out[:, :2]", loss="(out[1].mul_(3), F.cross_entropy(out[0], y))[1]"),
        "a view of another output",
        0,
    ),
    "annealed power of the rows": (
        loop("h = h / len(h) ** self.weight", during="model.weight = max(0.0, (step - 4) / 10)"),
        "stays whole",
        5,
    ),
    "weight that hangs on a parameter": (
        loop(
            "h = F.linear(x, getattr(self.first.weight, 'fast', self.first.weight))",
            during="if step > 5: model.first.weight.fast = 2 * model.first.weight",
        ),
        "part of an autograd graph",
        6,
    ),
    "renormalized embedding": (loop("h = h + self.table(y)", before="model.table = nn.Embedding(3, 6, max_norm=1.0)"), "in place", 0),
}


@pytest.mark.parametrize("name", TRAPS)
def test_a_call_in_doubt_stays_whole_and_says_why(tmp_path, name):
    source, reason, divided = TRAPS[name]
    if name == "TorchScript" and not hasattr(torch.jit, "script"):
        pytest.skip("this PyTorch has no TorchScript")
    run = compare(tmp_path, source)
    assert any("in training stays whole" in line and reason in line for line in run.lines), run.lines
    assert run.divided["Net in training"] == divided


HARMLESS = {
    "unused lock": loop("pass", before="model.lock = threading.Lock()"),
    "history that the script keeps": loop("pass", during="model.kept.append(step)"),
    "hook that changes values": loop("pass", before="model.first.register_forward_hook(lambda m, i, o: o * 2)"),
    "hook of a parameter": loop("pass", before="model.last.weight.register_hook(lambda g: (print(g.norm().item()), g / g.norm())[1])"),
    "reversed gradient": loop("h.register_hook(lambda g: -g.clamp(-0.01, 0.01))"),
    "backward function": loop(OWN, own_backward("-g.clamp(-0.01, 0.01)")),
    "distribution": loop("h = torch.distributions.Normal(h, 1.0).log_prob(h * 2)"),
    "count with an epsilon": loop("return (h.sum(1) * (y >= 0)).sum() / ((y >= 0).double().sum() + 1e-12)", loss="out"),
    "output with its rows inside": loop("return h.T.contiguous().T", loss="out.T.view(-1).cumsum(0).square().mean()"),
    "two losses with an update between them": loop(
        "return self.last(h.detach()).square().mean(), self.last(h).mean()",
        loss="(out[0].backward(), model.last.weight.data.sub_(0.1 * model.last.weight.grad), out[1])[2]",
    ),
    "layer drop": loop("h = h * 2 if torch.rand([]) < 0.5 else h"),
    "operator by its name": loop("h = torch.ops.aten.tanh(h) * (1 + torch.backends.cudnn.enabled)"),
    "check for NaN": loop("assert not h.isnan().any()"),
    "labels that are ignored later": loop("return F.cross_entropy(self.last(h), y)", during=LATE_LABELS, loss="out"),
    "accuracy and count": loop(
        "out = self.last(h)\nreturn out, (out.argmax(1) == y).double().mean(), (y == 0).sum(), self.gate.exp()",
        loss="F.cross_entropy(out[0], y) * out[3] + out[1] + out[2]",
    ),
    "swapped rows of a weight": loop("pass", during="model.last.weight.data[:] = model.last.weight.data.flip(0)"),
    "replaced layer": loop("pass", during="if step == 5: model.last = nn.Linear(6, 3)"),
    "weights that change between the passes": loop("pass", loss="(model.last.weight.data.mul_(0.9), F.cross_entropy(out, y))[1]"),
    "two backward passes": loop("pass", loss="(out.square().mean().backward(retain_graph=True), F.cross_entropy(out, y))[1]"),
    "two calls in one graph": loop("pass", loss="F.cross_entropy(out, y) + (out * model(x.flip(0), y)).mean()"),
    "input from the same weight": loop("pass", during="x = x + model.first.weight.mean(0)"),
    "output that is changed in place": loop("return self.last(h), h", loss="F.cross_entropy(out[0].mul_(2), y)"),
    "mask that hangs on a parameter": loop(
        "h = F.linear(x, self.first.weight * getattr(self.first.weight, 'mask', 1))", during="model.first.weight.mask = torch.rand(6, 5)"
    ),
    "argument that is passed on": loop("return self.last(h), x", loss="F.cross_entropy(out[0], y) + (out[1] is x)"),
    "parametrization": loop("pass", before="nn.utils.parametrizations.weight_norm(model.last)"),
    "instance normalization": loop("h = F.instance_norm(h.view(-1, 2, 3)).flatten(1)"),
}


@pytest.mark.parametrize("name", HARMLESS)
def test_a_harmless_call_is_divided(tmp_path, name):
    run = compare(tmp_path, HARMLESS[name])
    assert (run.lines, run.whole) == ([], {})


def test_a_loss_in_inference_mode_is_weighted_by_its_labels(tmp_path):
    evaluation = f"{LATE_LABELS}\nwith torch.inference_mode(): print(model(x, y).item())"
    run = compare(tmp_path, loop("return F.cross_entropy(self.last(h), y)", during=evaluation, loss="out"))
    assert (run.lines, run.whole) == ([], {})


@pytest.mark.parametrize("row", [0, 5])
def test_an_exception_in_forward_has_the_traceback_of_plain_python(tmp_path, row):
    source = loop("if (x > 8).any(): raise ValueError(f'bad values in {len(x)} rows')", during=f"x[{row}, 0] += 10 * (step == 4)")
    run = compare(tmp_path, source, may_fail=True)
    assert run.error.endswith("ValueError: bad values in 6 rows\n")
    assert run.divided["Net in training"] == 4


def test_a_signal_that_arrives_during_a_part_reaches_its_handler(tmp_path):
    before = """
    import signal, time
    signal.signal(signal.SIGALRM, lambda *_: (print("saving"), model.kept.append(1)))
    """
    run = compare(tmp_path, loop("time.sleep(0.5 * (step == 4))", before, during="signal.setitimer(0, 0.25 * (step == 4))"))
    assert "saving" in run.printed
    assert run.divided["Net in training"] == 10


def test_the_heavy_child_of_a_call_that_stays_whole_is_divided(tmp_path):
    before = """
    model.first = nn.Sequential(nn.Linear(5, 40), nn.Tanh(), nn.Linear(40, 6))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    """
    run = compare(tmp_path, loop("return F.cross_entropy(h @ h.T, torch.arange(len(h)))", before, loss="out"))
    assert run.divided == {"Net.first in training": 10}


def test_the_modules_of_a_project_travel_with_their_variables(tmp_path):
    files = {"settings.py": "GAIN = 1.0", "layers.py": "import settings\ndef scale(h): return h * settings.GAIN"}
    source = loop("h = layers.scale(h)", before="import layers, settings", during="settings.GAIN = step / 5")
    assert compare(tmp_path, source, files=files).whole == {}


def test_the_gradient_of_a_lost_trainer_has_the_attributes_of_its_call(tmp_path):
    source = loop("h = h * self.weight", during="model.weight = 1.0", loss="(setattr(model, 'weight', 5.0), F.cross_entropy(out, y))[1]")
    assert compare(tmp_path, source, schedule={3: "kill"}).divided["Net in training"] == 4


UNSEEN_WEIGHT = """
class Scale(torch.autograd.Function):
    @staticmethod
    def forward(ctx, h, weight):
        ctx.save_for_backward(h, weight)
        return h * 2
    @staticmethod
    def backward(ctx, gradient):
        h, weight = ctx.saved_tensors
        return gradient * weight, (gradient * h).sum(0)
model.scale = nn.Parameter(torch.rand(6))
optimizer.add_param_group({"params": [model.scale]})
"""


@pytest.mark.parametrize("schedule", [{}, {5: "kill"}])
def test_a_weight_that_only_the_backward_pass_of_a_custom_function_reads_gets_its_gradient(tmp_path, schedule):
    run = compare(tmp_path, loop("h = Scale.apply(h, self.scale)", before=UNSEEN_WEIGHT), trainers=2, schedule=schedule)
    assert (run.lines, run.whole, run.divided["Net in training"]) == ([], {}, 10)


def test_a_part_of_one_row_gets_its_gradient_in_the_order_of_its_output(tmp_path):
    source = """
    model = nn.Sequential(nn.Conv2d(3, 8, 3, bias=False), nn.InstanceNorm2d(8))
    for _ in range(4):
        pixels = model(torch.randn(3, 3, 10, 10)).permute(0, 2, 3, 1).flatten(1, 2)
        (pixels[:, torch.tensor([1, 7, 20, 33])] - 1).square().mean().backward()
        print(model[0].weight.grad.norm().item())
    """
    assert compare(tmp_path, source, trainers=2).whole == {}


def test_the_rows_of_a_lost_trainer_have_the_weights_and_the_buffers_of_their_call(tmp_path):
    source = loop(
        "return self.last(h + self.count).mean(), self.last(h + self.count).repeat(1, 10_000)",
        loss="out[0]",
        during="if step == 6: event(); print(out[1].sum().item())\nmodel.count += 1",
    )
    assert compare(tmp_path, source, schedule={6: "kill"}).divided["Net in training"] == 6
