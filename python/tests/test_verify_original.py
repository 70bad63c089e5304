"""`mesh verify --original` names the first difference between a port and its stock form."""

import pytest
from generated.cases import Case
from generated.source import Shape
from generated.verification import verify_port
from local_job import LocalJob

START = """
import logging, time, torch
torch.manual_seed(0)
inputs = torch.randn(64, 4)
order = torch.Generator().manual_seed(0)
loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(inputs, inputs.argmax(1)), 8, shuffle=True, generator=order)
model = torch.nn.Linear(4, 4)
model.head = torch.nn.Parameter(torch.ones(4))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
def loss_of(x, y, epoch):
    return torch.nn.functional.cross_entropy(model(x), y) * (1 + (epoch > 3)) + 1e-4 * (x * model.head).square().mean()
def finish(epoch, total, started):
    print(f"epoch {epoch}: loss {total / 8:.4f}, time {time.time() - started:.6f} ({time.time() % 1:.6f})")
    logging.getLogger("train").warning("rate %.3f", optimizer.param_groups[0]["lr"])
    torch.save(model.state_dict(), f"epoch-{epoch}.pt")
"""
ORIGINAL = """
for epoch in range(1, 6):
    total, started = 0, time.time()
    for x, y in loader:
        loss = loss_of(x, y, epoch)
        loss.backward()
        total += loss.item()
        optimizer.step()
        optimizer.zero_grad()
    finish(epoch, total, started)
"""
PORT = """
import gradmesh
job = gradmesh.attach(model, optimizer)
for index in job.epochs(5):
    epoch, total, started = index + 1, 0, time.time()
    for step in job.steps(loader, micro_batch_size=4):
        for x, y in step:
            loss_of(x, y, epoch).backward()
        total += step.loss
        optimizer.step()
        optimizer.zero_grad()
    finish(epoch, total, started)
"""


@pytest.fixture
def compare():
    def run(names, right="", wrong=""):
        case = Case(tuple(names.split("+")), Shape(micro_batch_size=3))
        port, stock = (case.script(is_port).replace("self.last(h)", "self.last(F.dropout(h, 0.2))") for is_port in (True, False))
        assert right in port
        return verify_port(stock, port.replace(right, wrong))

    return run


def test_a_right_port_agrees_to_its_end_in_its_lines_and_its_files():
    report = verify_port(START + ORIGINAL, START + PORT)
    assert (report["difference"], report["whole"]) == (None, {"steps": 40, "lines": 10, "files": 5, "unfinished": None, "parted": None})


@pytest.mark.parametrize(
    ("right", "wrong", "step", "subject"),
    [
        ("job.epochs(5)", "job.epochs(1, max_steps=6)", 6, "the port"),
        ("job.epochs(5)", "job.epochs(4)", 32, "the port"),
        ("total += step.loss", "total += step.loss / 2", 8, "a printed line"),
        ("    finish(epoch", "    finish(index", 8, "a printed line"),
        ("epoch-{epoch}", "epoch-{epoch - 1}", 40, "the file epoch-5.pt"),
        ("y, epoch).backward", "y, index).backward", 25, "the gradient"),
        ("1e-4 *", "2e-4 *", 1, "the gradient"),
        ("    finish(epoch", "    model.head.data *= 1 + 3e-6\n    finish(epoch", 9, "the parameter head"),
    ],
    ids=[
        "range",
        "one epoch less",
        "accumulation",
        "printed epochs",
        "named epochs",
        "epochs in the loss",
        "a small term",
        "a small change",
    ],
)
def test_a_mistake_in_any_part_of_the_training_is_named(right, wrong, step, subject):
    assert right in START + PORT
    difference = verify_port(START + ORIGINAL, (START + PORT).replace(right, wrong))["difference"]
    assert (difference["step"], difference["object"]) == (step, subject)


@pytest.mark.parametrize(
    ("right", "wrong", "step", "subject"),
    [
        ("y, epoch).backward", "y, epoch).mul(1 + 0.01 * (epoch == 5)).backward", 33, "the gradient"),
        ("    finish(epoch", "    model.bias.data.mul_(1 - 0.1 * (epoch == 5))\n    finish(epoch", 40, "in the file epoch-5.pt, bias"),
    ],
    ids=["a small late change", "a change after the last step"],
)
def test_a_small_mistake_at_the_end_is_not_taken_for_rounding(right, wrong, step, subject):
    start = START.replace("(1 + (epoch > 3))", "1")
    difference = verify_port(start + ORIGINAL, start + PORT.replace(right, wrong))["difference"]
    assert (difference["step"], difference["object"]) == (step, subject)


def test_a_model_that_is_saved_before_the_training_does_not_count():
    save = 'torch.save(model.state_dict(), "model.pt")\n'
    assert verify_port(START + ORIGINAL + save, START + save + PORT)["difference"]["object"] == "the file model.pt"


DATASET = "torch.utils.data.TensorDataset(inputs, inputs.argmax(1))"
AUGMENTED = """
import random, numpy, torch
numpy.random.seed(0)
class Augmented(torch.utils.data.Dataset):
    generator = numpy.random.default_rng(0)
    def __len__(self):
        return 64
    def __getitem__(self, index):
        return inputs[index] * random.random() + torch.rand(4) + self.generator.random(), inputs[index].argmax()
"""
UNSEEDED_ORDER = ", generator=order"
VALIDATION = "def finish(epoch, total, started):\n"
PEEK = "def loss_of("
# Each of these changes both scripts.
DRAWS = {
    "noise of PyTorch": {"model(x)": "model(x + torch.randn_like(x))"},
    "noise of NumPy": {"model(x)": "model(x + torch.tensor(numpy.random.normal(size=x.shape)).float())"},
    "mixup": {"model(x)": "model(x + random.random() * x[torch.randperm(len(x))])"},
    "noise of its own generator": {"model(x)": "model(x + torch.randn(x.shape, generator=own))", PEEK: "own = torch.Generator()\n" + PEEK},
    "a draw for each epoch": {
        "total, started = 0,": "inputs += numpy.random.rand() / 9; total, started = 0,",
        "epoch, total, started = index": "inputs += numpy.random.rand() / 9; epoch, total, started = index",
    },
    "augmentation": {DATASET: "Augmented()"},
    "augmentation in workers": {DATASET: "Augmented()", "shuffle=True": "shuffle=True, num_workers=2"},
    "augmentation in workers of Python's default start method": {
        DATASET: "Augmented()",
        "shuffle=True": "shuffle=True, num_workers=2",
        "import logging,": "import multiprocessing; multiprocessing.set_start_method(None, force=True)\nimport logging,",
        VALIDATION: VALIDATION + "    print('score', next(iter(torch.utils.data.DataLoader(Augmented(), num_workers=1)))[0].sum())\n",
    },
    "dropout before a shuffle": {
        UNSEEDED_ORDER: "",
        "torch.nn.Linear(4, 4)": "torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Dropout())",
    },
    "a noisy validation before a shuffle": {
        UNSEEDED_ORDER: "",
        VALIDATION: VALIDATION + "    print('noise', sum(torch.rand(()).item() for _ in torch.utils.data.DataLoader(inputs, 32)))\n",
    },
    "a look at an augmented batch": {UNSEEDED_ORDER: "", DATASET: "Augmented()", PEEK: "next(iter(loader))\n" + PEEK},
}


@pytest.mark.parametrize("changes", DRAWS.values(), ids=DRAWS)
def test_random_numbers_neither_look_like_a_mistake_nor_hide_a_late_one(changes):
    original, port = (AUGMENTED + START + loop for loop in (ORIGINAL, PORT))
    for old, new in changes.items():
        assert old in original + port
        original, port = original.replace(old, new), port.replace(old, new)
    report = verify_port(original, port)
    assert (report["difference"], report["notCompared"], report["whole"]["parted"], report["whole"]["steps"]) == (None, None, None, 40)
    difference = verify_port(original, port.replace("y, epoch).backward", "y, index).backward"))["difference"]
    assert (difference["step"], difference["object"]) == (25, "the gradient")


def test_draws_that_cannot_be_shared_are_named_and_leave_the_scale_the_epochs_and_the_settings_to_compare():
    start = AUGMENTED + START.replace(DATASET, "Augmented()")
    start = start.replace("* random.random()", "* random.SystemRandom().uniform(0.9, 1.1)")
    start = start.replace(VALIDATION, VALIDATION + "    optimizer.param_groups[0]['lr'] /= 1 + (epoch == 3)\n")
    report = verify_port(start + ORIGINAL, start + PORT)
    assert report["difference"] is None and "from step 1 on, because the loader draws" in report["notCompared"]
    for right, wrong, step, subject in [
        ("loss_of(x, y, epoch).", "(loss_of(x, y, epoch) / 2).", 12, "the gradient"),
        ("epoch {epoch}", "epoch {epoch - 1}", 8, "a printed line"),
        ("(epoch == 3)", "0", 25, "the optimizer's param_groups[0].lr"),
    ]:
        difference = verify_port(start + ORIGINAL, (start + PORT).replace(right, wrong))["difference"]
        assert (difference["step"], difference["object"]) == (step, subject)


def test_flips_that_cannot_be_shared_are_no_difference():
    flipping = AUGMENTED.replace("* random.random() + torch.rand(4) + self.generator.random()", ".roll(random.SystemRandom().randrange(4))")
    start = flipping + START.replace(DATASET, "Augmented()")
    report = verify_port(start + ORIGINAL, start + PORT)
    assert report["difference"] is None and "because the loader draws" in report["notCompared"]


def test_a_buffer_that_is_never_initialized_or_used_is_no_difference():
    start = START + "import os\nmodel.register_buffer('unused', torch.tensor(os.getpid()), persistent=False)\n"
    assert verify_port(start + ORIGINAL, start + PORT)["difference"] is None


def test_a_loader_that_can_only_be_iterated_keeps_its_draws_from_the_global_generator():
    pytest.importorskip("pytorch_lightning")
    script = """
import numpy, pytorch_lightning as lightning, torch
lightning.seed_everything(0)
class Windows:
    def __len__(self):
        return 4
    def __iter__(self):
        return (torch.tensor(numpy.random.rand(8, 4)).float() for _ in range(4))
class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 1)
    def training_step(self, batch):
        return self.layer(batch).square().mean()
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)
lightning.Trainer(accelerator="cpu", max_epochs=2, logger=False, enable_checkpointing=False).fit(Module(), Windows())
"""
    report = verify_port(script, script, adapts=True)
    assert (report["difference"], report["notCompared"], report["whole"]["steps"]) == (None, None, 8)


def test_a_second_stage_with_a_new_model_is_compared():
    build = START[START.index("model = ") : START.index("def loss_of")]
    start = START.replace(UNSEEDED_ORDER, "")
    between = f"list(torch.utils.data.DataLoader(inputs, 32))\n{build}"
    original = start + ORIGINAL + between + ORIGINAL
    report = verify_port(original, start + PORT + between + PORT)
    assert (report["difference"], report["whole"]) == (None, {"steps": 80, "lines": 20, "files": 5, "unfinished": None, "parted": None})
    for right, wrong, step in [("epochs(5)", "epochs(4)", 72), ("y, epoch).backward", "y, index).backward", 65)]:
        assert verify_port(original, start + PORT + between + PORT.replace(right, wrong))["difference"]["step"] == step


def test_large_gradients_are_compared_by_their_norms_after_the_first_steps(monkeypatch):
    monkeypatch.setattr("gradmesh_engine.verify.port._MAX_LATER_BYTES", 0)
    assert verify_port(START + ORIGINAL, START + PORT)["difference"] is None
    difference = verify_port(START + ORIGINAL, START + PORT.replace("y, epoch).backward", "y, index).backward"))["difference"]
    assert (difference["step"], difference["object"]) == (25, "the norm of the gradient")


def test_a_long_training_is_compared_by_its_number_of_epochs():
    report = verify_port(START + ORIGINAL, START + PORT, seconds=0)
    assert report["difference"] is None and "too long" in report["whole"]["unfinished"]
    difference = verify_port(START + ORIGINAL, START + PORT.replace("epochs(5)", "epochs(4)"), seconds=0)["difference"]
    assert (difference["object"], difference["how"]) == ("the number of epochs", "is 4 instead of 5")


def test_a_single_epoch_may_have_a_limit_of_steps():
    with LocalJob(START + PORT.replace("epochs(5)", "epochs(1, max_steps=6)")) as job:
        job.finish()
    assert job.warnings == []


@pytest.mark.parametrize(
    "names", ["adamw+own-generator+averaged-copy+milestones+scaler", "two-optimizers+checkpointing+clip-norm", "stream", "shuffled"]
)
def test_a_right_port_agrees_despite_dropout_and_micro_batches(compare, names):
    whole = {"steps": 12, "lines": 0, "files": 1, "unfinished": None, "parted": None}
    assert compare(names) == {"difference": None, "steps": 12, "notCompared": None, "device": "CPU", "whole": whole}


@pytest.mark.parametrize(
    ("names", "right", "wrong", "step", "subject", "cause"),
    [
        ("adamw+shuffled", "loss.backward()", "(loss / 3).backward()", 1, "the gradient", "their scale"),
        ("adamw", "model = Net()", "Net(); model = Net()", 1, "the parameter first.weight", "other weights"),
        ("rate-from-the-step", "step.number", "step.index", 5, "param_groups[0].lr", "schedules"),
        ("own-generator", "shuffle=True", "shuffle=False", 1, "the gradient", "other inputs"),
        ("averaged-copy", "0.3)", "0.1)", 2, "average.first.weight", "update it"),
        ("weights-shrunk-before-the-epoch", "0.8", "1 if epoch else 0.8", 5, "last.weight", "between two steps"),
        ("own-optimizer", "[-2:]", "[-1:]", 3, "the updated parameter", "other rules"),
        ("adamw", "model(x)", "model(x + torch.randn_like(x))", 1, "the gradient", "other inputs"),
        ("adamw", "X[i]", "X[i] + random.random()", 1, "the gradient", "other inputs"),
        ("adamw", "epochs(EPOCHS)", "epochs(2)", 8, "the port", "other limits"),
        ("break-after-an-epoch", "epoch == 1", "epoch == 2", 8, "the port", "other limits"),
    ],
)
def test_a_mistake_is_named(compare, names, right, wrong, step, subject, cause):
    difference = compare(names, right, wrong)["difference"]
    assert difference["step"] == step and subject in difference["object"] and cause in difference["cause"]
