# also runs in: divided, oldest_libraries
"""Large outputs stay on their trainers under `mesh python`, where the script's losses and later calls use them."""

import pytest
from divided.harness import compare

pytest.importorskip("cloudpickle")

LOOP = """
class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.last = nn.Linear(2, 2), nn.Linear(2, 400)
    def forward(self, x):
        return self.last(self.first(x).tanh())
model, kept = Net(), []
optimizer = torch.optim.SGD(model.parameters(), 0.01)
for step in range(8):
    x, y = torch.randn({rows}, 40, 2), torch.randint(400, ({rows}, 40))
    y[0, 5:] = -100
    out = model(x)
    event()
    loss = {loss}
    event()
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    print(loss.item())
torch.save([model.state_dict(), kept], "weights.pt")
"""
# Three rows of the output.
PART_BYTES = 3 * 40 * 400 * 8
IN_PLACE = {
    "cross-entropy": "F.cross_entropy(out.view(-1, 400), y.view(-1))",
    "shifted tokens": "F.cross_entropy(out[:, :-1].contiguous().flatten(0, 1), y[:, 1:].reshape(-1))",
    "classes second": "F.cross_entropy(out.transpose(1, 2), y, weight=torch.rand(400))",
    "label smoothing": "F.cross_entropy(out.view(-1, 400), y.view(-1), label_smoothing=0.1)",
    "each token": "(F.cross_entropy(out.flatten(0, 1), y.flatten(), reduction='none') * torch.rand(y.numel())).sum() / 9",
    "accuracy": "F.nll_loss(out.log_softmax(-1).permute(0, 2, 1), y, reduction='sum') / 99 + (out.argmax(-1) == y).double().mean()",
    "two outputs": "F.mse_loss(out / 2, model(x.flip(1)).sigmoid())",
    "small target": "F.smooth_l1_loss(out * x[:, :, :1] + x[0, :, 1:], out.detach().tanh())",
}
FETCHED = {
    "masks": "F.binary_cross_entropy_with_logits(out, torch.rand(out.shape)) + (out.sigmoid() * torch.rand(400)).sum((1, 2)).std()",
    "mean": "out.square().mean() + out.mean(0).std() + out.sum() / 1e4 + out.logsumexp(2).mean() + out.max(1)[0].mean()",
    "last token": "F.cross_entropy(out[:, -1], y[:, 0]) + out[..., 7].std() + out[1].std() + out[:2].std()",
    "chunks": "torch.cat(out.chunk(2, 2)[::-1], -1).unsqueeze(1).expand(-1, 2, -1, -1).topk(3).values.std()",
    "images": "F.avg_pool2d(F.interpolate(out.view(-1, 4, 10, 400), scale_factor=2, mode='bilinear'), 3).std()",
    "write to a view": "(out.view(-1, 400)[:, :9].mul_(3), out.square().mean())[1]",
    "write after a view": "(view := out.transpose(1, 2), doubled := out * 2, out.add_(1), view.std() * view.mean() + doubled.mean())[3]",
    "labels that change": "(scaled := out * x[..., :1].clone().mul_(2), kept.append(scaled.detach()), scaled.std())[2]",
    "time first": "F.cross_entropy(out.transpose(0, 1).reshape(-1, 400), y.T.flatten()) + (out.mT * 2).mT.view(-1).std()",
    "second derivative": "torch.autograd.grad(out.sin().sum(), model.last.weight, create_graph=True)[0].square().mean() / 1e3",
    "hook": "(out.register_hook(lambda g: kept.append(g) or g / g.norm()), F.cross_entropy(out.view(-1, 400), y.view(-1)))[1]",
    "other layers": "F.layer_norm(out, [400])[:, :, :3].sum() / 99 + (out @ out.mT).mean() + torch.where(out > 0, out, 0).mean()",
}
LOST = {"steady": None, "lost after the call": {8: "kill"}, "lost after the loss": {9: "kill"}}


@pytest.mark.parametrize("name", IN_PLACE)
@pytest.mark.parametrize("schedule", LOST.values(), ids=LOST)
def test_a_loss_runs_where_its_rows_are(tmp_path, name, schedule):
    result = compare(tmp_path, LOOP.format(rows=6, loss=IN_PLACE[name]), schedule=schedule)
    assert result.lines == [] and result.divided.total() >= 5
    assert result.received < PART_BYTES and result.sent < PART_BYTES


@pytest.mark.parametrize("name", FETCHED | IN_PLACE)
@pytest.mark.parametrize(
    ("rows", "options"),
    [(5, {"schedule": {9: "kill"}}), pytest.param(6, {"own_share": 0}, marks=pytest.mark.slow)],
    ids=["lost", "no rows here"],
)
def test_any_use_of_an_output_has_plain_results(tmp_path, name, rows, options):
    assert compare(tmp_path, LOOP.format(rows=rows, loss=(FETCHED | IN_PLACE)[name]), 2, **options).divided


BLOCKS = """
class Detector(nn.Module):
    def __init__(self):
        super().__init__()
        block = lambda: nn.Sequential(nn.Conv2d(4, 4, 3, padding=1), NORM, nn.SiLU())
        self.blocks = nn.Sequential(*(block() for _ in range(8)))
    def forward(self, x, owners):
        for block in self.blocks:
            x = x + block(x)
        return (x[:, :, 0, 0][owners] - 1).square().mean()
model = Detector()
optimizer = torch.optim.SGD(model.parameters(), 0.01)
for step in range(STEPS):
    loss = model(torch.randn(6, 4, 56, 56), torch.arange(6).repeat_interleave(torch.randint(2, 5, (6,))))
    event()
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    print(loss.item())
torch.save(model.state_dict(), "weights.pt")
"""


@pytest.mark.parametrize("norm", ["nn.GroupNorm(2, 4)", "nn.BatchNorm2d(4)"])
def test_activations_do_not_travel_between_the_blocks_of_a_model_that_stays_whole(tmp_path, norm):
    short, long = (compare(tmp_path / steps, BLOCKS.replace("NORM", norm).replace("STEPS", steps)) for steps in ("6", "8"))
    assert [long.divided[f"Detector.blocks.{number} in training"] for number in range(8)] == 8 * [8]
    part_bytes = 3 * 4 * 56 * 56 * 8
    assert (long.sent + long.received - short.sent - short.received) / 2 < 4.5 * part_bytes


@pytest.mark.parametrize("norm", ["nn.GroupNorm(2, 4)", "nn.BatchNorm2d(4)"])
@pytest.mark.parametrize("trainers", [1, 2])
def test_blocks_whose_trainer_is_lost_are_computed_again(tmp_path, norm, trainers):
    compare(tmp_path, BLOCKS.replace("NORM", norm).replace("STEPS", "5"), trainers, schedule={3: "kill"})


USES = {
    "data": "holder = nn.Parameter(torch.zeros(1)); holder.data = out.detach() * 2; print(holder.sum().item())",
    "parameter": "out.tolist(); holder = nn.Parameter(out); holder.square().sum().backward(); print(holder.grad.sum().item())",
    "compiled": "print(torch.compile(lambda t: (t * 2).softmax(-1).std(), backend='aot_eager')(out).item())",
    "lazy layer": "print(nn.LazyLinear(2).to(torch.float64)(out.detach()).sum().item())",
    "compiled data": "print(torch.compile(lambda t: t.data + 1, backend='eager')(x).sum().item())",
    "NumPy": "import numpy; print(numpy.asarray(out.detach() + 1).sum(), f'{out[0, 0, 0]:.9f}', len(out.detach().untyped_storage()))",
    "TorchScript": "print(scripted(out.detach()).sum().item())",
    "function": "print(Own.apply(out).sum().item())",
}
DEFINITIONS = """
def fused(t):
    return (t * 2 + 1).tanh() * t
scripted = torch.jit.script(fused) if hasattr(torch.jit, "script") else fused
class Own(torch.autograd.Function):
    forward = staticmethod(lambda ctx, t: torch.from_numpy(t.detach().numpy() * 2))
"""


@pytest.mark.parametrize("name", USES)
def test_an_output_serves_wherever_an_ordinary_tensor_does(tmp_path, name):
    source = LOOP.format(rows=6, loss=f"out.mean()\n    if step > 3: {USES[name]}")
    assert compare(tmp_path, DEFINITIONS + source).divided


def test_outputs_are_ordinary_tensors_once_a_native_module_could_read_them(tmp_path):
    # PyTorch's own module stands for an extension, under another name.
    before = """
import importlib.machinery, importlib.util, sys
loader = importlib.machinery.ExtensionFileLoader("extension", torch._C.__file__)
sys.modules["extension"] = type(sys)("extension")
sys.modules["extension"].__spec__ = importlib.util.spec_from_loader("extension", loader)
"""
    result = compare(tmp_path, before + LOOP.format(rows=6, loss="out.mean() + (type(out) is torch.Tensor)"))
    assert result.whole == {}
