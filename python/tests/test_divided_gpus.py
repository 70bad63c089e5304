# also runs in: divided
"""What a steady step of `mesh python` asks of two emulated GPUs, for models with the tensors of real ones."""

import os
import textwrap
from pathlib import Path

import pytest
from emulated_cuda import machine_or_skip

pytest.importorskip("cloudpickle")

LOOP = """
torch.set_default_dtype(torch.float32)
{model}
model.cuda()
optimizer = torch.optim.SGD(model.parameters(), 0.01)
for step in range(6):
    loss = {loss}
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
print(loss.item())
"""
GPT2 = """
import transformers
sizes = dict(n_embd=WIDTH, n_head=2, resid_pdrop=0, embd_pdrop=0, attn_pdrop=0, loss_type="ForCausalLM")
model = transformers.GPT2LMHeadModel(transformers.GPT2Config(**sizes))
"""
MODELS = {
    "GPT-2": ("transformers", GPT2, "model(input_ids=(x := torch.randint(50257, (4, 4)).cuda()), labels=x).loss"),
    "ResNet-50": (
        "torchvision",
        "import torchvision; model = torchvision.models.resnet50()",
        "F.cross_entropy(model(torch.rand(4, 3, 64, 64).cuda()), torch.randint(10, (4,)).cuda())",
    ),
}


def divide(folder, source):
    """Runs on the emulated machine, in a process that has not used its GPUs."""
    from divided.harness import run

    result = run(Path(folder), source, 1, local_batch_norm=True, on_gpus=True)
    return result.error, result.lines, result.divided.total()


@pytest.mark.parametrize("name", MODELS)
def test_a_steady_step_has_few_waits_and_few_calls_of_nccl(tmp_path, name):
    package, model, loss = MODELS[name]
    pytest.importorskip(package)
    machine = machine_or_skip(tmp_path / "log", gpus=2)
    width = "768" if os.environ.get("GRADMESH_TEST_ALL_CASES") else "128"
    source = LOOP.format(model=textwrap.dedent(model).replace("WIDTH", width), loss=loss)
    error, lines, divided = machine.call(divide, str(tmp_path / "run"), source, timeout_seconds=600)
    assert (error, lines) == (None, []) and divided >= 5
    script, trainer = sorted(machine.processes(), key=lambda process: len(process.steps) != 6)
    for process in (script, trainer):
        step = process.steps[-1]
        print(process.name, "waits:", [event.line for event in step.of_kind("sync")], "calls of NCCL:", len(step.of_kind("nccl")))
        assert process.races == []
        assert step.waits <= 10 and 20 <= len(step.of_kind("nccl")) <= 60
        assert step.downloaded_bytes < 1000


CONVOLUTIONS = """
class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Conv2d(2, 4, 1, bias=False), nn.BatchNorm2d(4), nn.ReLU(), nn.Conv2d(4, 60, 1))
    def forward(self, x, y):
        scores = self.layers(x)
        return F.cross_entropy(scores, y), scores
net = Net().cuda()
model = WRAPPED
optimizer = torch.optim.SGD(net.parameters(), 0.1)
for step in range(5):
    x, y = torch.randn(9, 2, 16, 16).cuda(), torch.randint(60, (9, 16, 16)).cuda()
    y[0] = -100
    losses, scores = model(x, y)
    optimizer.zero_grad()
    (losses.mean() + F.cross_entropy(scores / 2, y)).backward()
    optimizer.step()
    print(losses.tolist())
torch.save({name: value.cpu() for name, value in net.state_dict().items()}, "weights.pt")
"""


def compare_on_gpus(folder, source):
    from divided.harness import compare

    result = compare(Path(folder), source, on_gpus=True)
    return result.lines, result.whole.total(), result.divided.total()


@pytest.mark.parametrize("wrapped", ["net", "nn.DataParallel(net)"])
def test_batch_normalization_and_large_outputs_on_gpus_have_plain_results(tmp_path, wrapped):
    machine = machine_or_skip(tmp_path / "log", gpus=2)
    assert machine.call(compare_on_gpus, str(tmp_path / "run"), CONVOLUTIONS.replace("WRAPPED", wrapped)) == ([], 0, 5)
    assert [race for process in machine.processes() for race in process.races] == []
