# also runs in: divided, oldest_libraries
"""Batch normalization under `mesh python` gives plain Python's weights and running statistics."""

import pytest
from divided.harness import compare, run

pytest.importorskip("cloudpickle")

LOOP = """
from torch.utils.checkpoint import checkpoint
class Own(nn.BatchNorm2d):
    def forward(self, x):
        return super().forward(x).relu_() * 2
class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.stem = nn.Sequential(nn.Conv2d(2, 4, 3, bias=False), nn.BatchNorm2d(4), nn.ReLU(inplace=True))
        self.block = nn.Sequential(nn.Conv2d(4, 4, 3, padding=1, bias=False), Own(4, momentum={momentum}))
        self.head = nn.Sequential(nn.Flatten(), nn.Linear(36, 5), nn.BatchNorm1d(5, affine=False), nn.Tanh(), nn.Linear(5, 3))
        self.register_buffer("mean", torch.zeros(4))
        self.register_buffer("var", torch.ones(4))
    def forward(self, x):
        h = self.stem(x)
        h = h + {block}
        return {output}
model = Net()
optimizer = torch.optim.SGD(model.parameters(), 0.05, momentum=0.5)
{before}
for step in range(9):
    x, y = torch.randn({rows}, 2, 5, 5) + 100 * {offset}, torch.randint(3, ({rows},))
    {during}
    out = model(x)
    loss = {loss}
    event()
    loss.backward()
    event()
    print(loss.item(), x.grad is None or x.grad.norm().item())
    if {updates}:
        optimizer.step()
        optimizer.zero_grad()
print(model.eval()(x)[0].sum().item())
torch.save(model.state_dict(), "weights.pt")
"""
DEFAULTS = {
    **{"momentum": 0.1, "block": "self.block(h)", "output": "self.head(h)", "before": "", "during": "", "rows": 7, "offset": 0},
    **{"loss": "F.cross_entropy(out, y)", "updates": True},
}
VARIANTS = {
    "plain": {},
    "parts of one row": {"rows": 4},
    "large mean": {"offset": 1},
    "cumulative average": {"momentum": None},
    "function": {"block": "F.batch_norm(h, self.mean, self.var, training=self.training, momentum=0.3)"},
    "shared layer": {"block": "self.block(self.block(h))"},
    "frozen layer": {"before": "model.stem[1].eval()"},
    "channels last": {"before": "model.to(memory_format=torch.channels_last)", "during": "x = x.to(memory_format=torch.channels_last)"},
    "accumulation": {"updates": "step % 3 == 2", "before": "model.head[1].extra = nn.Parameter(torch.zeros(9))"},
    "checkpoint": {"block": "checkpoint(self.block, h, use_reentrant=False)"},
    "reentrant checkpoint": {"block": "checkpoint(self.block, h, use_reentrant=True)"},
    "gradient of the input": {"during": "x.requires_grad_()"},
    "two calls": {"loss": "F.cross_entropy(out, y) + (out * model(x.flip(0) * 2)).mean()"},
    "gradient of the head": {"loss": "out.sum() * torch.autograd.grad(out.std(), model.head[1].weight, retain_graph=True)[0].norm() / 9"},
    "two heads": {"output": "self.head(h.detach()), self.block(h)", "loss": "(out[0].std().backward(), out[1].std())[1]"},
    "compiled": {"before": "model.compile(backend='eager')"},
}


def source_for(name):
    source = LOOP.format(**DEFAULTS | VARIANTS[name])
    # Trainers keep their gradients only if that takes little memory beside the weights.
    return source.replace("36, 5", "36, 500").replace("(5,", "(500,") if name == "accumulation" else source


@pytest.mark.parametrize("name", VARIANTS)
@pytest.mark.parametrize(
    ("trainers", "schedule"),
    [(1, None), pytest.param(1, {8: "kill"}, marks=pytest.mark.slow), (2, {8: "kill", 13: "kill"})],
    ids=["steady", "lost", "one of two lost"],
)
def test_batch_normalization_is_divided_with_plain_results(tmp_path, name, trainers, schedule):
    result = compare(tmp_path, source_for(name), trainers, schedule=schedule)
    assert result.lines == [] and result.divided["Net in training"] >= (5 if schedule else 9)


@pytest.mark.parametrize(
    ("edits", "reason"),
    [
        (
            {"during": "x.requires_grad_()", "loss": "torch.autograd.grad(out.square().sum(), x, create_graph=True)[0].square().mean()"},
            "second derivative",
        ),
        (
            {"output": "self.head(h), h", "loss": "out[0].std() * torch.autograd.grad(out[0].std(), out[1], retain_graph=True)[0].norm()"},
            "looks at the gradient",
        ),
        ({"block": "self.block(h) * self.block[1].running_var[:, None, None]"}, "reads running statistics"),
        ({"block": "F.batch_norm(self.block[0].weight, self.mean, self.var, training=True)[:1]"}, "without rows"),
        ({"block": "F.batch_norm(h.view(1, -1, 3, 3), None, None, training=True).view_as(h)"}, "other layers or channels"),
        ({"block": "self.block(h - h.mean(0))"}, "interact in mean()"),
        ({"block": "(self.block(h) if x.max() > 9 else h)", "during": "x[5] += 20 * (step > 4)"}, ""),
        ({"block": "(h if x.max() > 9 else self.block(h))", "during": "x[5] += 20 * (step > 4)"}, ""),
    ],
)
def test_a_call_whose_normalization_cannot_be_divided_has_plain_results(tmp_path, edits, reason):
    result = compare(tmp_path, LOOP.format(**DEFAULTS | edits))
    assert not reason or any(reason in line for line in result.lines), result.lines


def test_the_gradient_of_a_lost_trainer_follows_the_dropout_of_each_part(tmp_path):
    source = LOOP.format(**DEFAULTS | {"block": "self.block(F.dropout(h))"}).replace("range(9)", "range(5)")
    steady, lost = (run(tmp_path / name, source, 2, schedule) for name, schedule in (("steady", None), ("lost", {8: "kill last"})))
    assert steady.error is None and steady.whole == {}
    assert [float(word) for word in lost.printed.split() if word != "True"] == pytest.approx(
        [float(word) for word in steady.printed.split() if word != "True"], rel=1e-9
    )
