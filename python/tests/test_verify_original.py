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
        ("job.epochs(5)", "job.epochs(1, 6)", 6, "the port"),
        ("job.epochs(5)", "job.epochs(4)", 32, "the port"),
        ("total += step.loss", "total += step.loss / 2", 8, "a printed line"),
        ("    finish(epoch", "    finish(index", 8, "a printed line"),
        ("epoch-{epoch}", "epoch-{epoch - 1}", 40, "the file epoch-5.pt"),
        ("y, epoch).backward", "y, index).backward", 25, "the norm of the gradient"),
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


def test_the_epochs_are_compared_if_random_numbers_change_the_losses():
    start = START.replace("model(x)", "model(x + torch.randn_like(x))")
    assert verify_port(start + ORIGINAL, start + PORT)["difference"] is None
    assert verify_port(start + ORIGINAL, start + PORT.replace("finish(epoch", "finish(index"))["difference"]["object"] == "a printed line"


def test_a_leftover_division_is_found_through_random_numbers():
    start = START.replace("model(x)", "model(x + 0.3 * torch.randn_like(x))")
    difference = verify_port(start + ORIGINAL, start + PORT.replace("loss_of(x, y, epoch).", "(loss_of(x, y, epoch) / 2)."))["difference"]
    assert difference["step"] == 12 and "times as large" in difference["how"]


def test_a_long_training_is_compared_by_its_number_of_epochs():
    report = verify_port(START + ORIGINAL, START + PORT, seconds=0)
    assert report["difference"] is None and "too long" in report["whole"]["unfinished"]
    difference = verify_port(START + ORIGINAL, START + PORT.replace("epochs(5)", "epochs(4)"), seconds=0)["difference"]
    assert (difference["object"], difference["how"]) == ("the number of epochs", "is 4 instead of 5")


def test_the_arguments_of_range_keep_their_meaning_and_get_a_warning():
    with LocalJob(START + PORT.replace("epochs(5)", "epochs(1, 6)")) as job:
        job.finish()
    assert job.step == 6 and "write job.epochs(5)" in job.warnings[0]
    with LocalJob(START + PORT.replace("epochs(5)", "epochs(1, max_steps=6)")) as job:
        job.finish()
    assert job.warnings == []


@pytest.mark.parametrize(
    "names", ["adamw+own-generator+averaged-copy+milestones+scaler", "two-optimizers+checkpointing+clip-norm", "stream"]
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
        ("adamw", "epochs(EPOCHS)", "epochs(2)", 8, "the port", "other limits"),
        ("break-after-an-epoch", "epoch == 1", "epoch == 2", 8, "the port", "other limits"),
    ],
)
def test_a_mistake_is_named(compare, names, right, wrong, step, subject, cause):
    difference = compare(names, right, wrong)["difference"]
    assert difference["step"] == step and subject in difference["object"] and cause in difference["cause"]


@pytest.mark.parametrize(
    ("names", "right", "wrong", "reason"),
    [
        ("shuffled", "", "", "from step 5 on, because other random draws change the original's order"),
        ("adamw", "model(x)", "model(x + torch.randn_like(x))", "from step 1 on, because the inner loop draws"),
        ("adamw", "X[i]", "X[i] + random.random()", "from step 1 on, because the loader draws"),
    ],
)
def test_random_draws_are_named_instead_of_a_difference(compare, names, right, wrong, reason):
    report = compare(names, right, wrong)
    assert report["difference"] is None and reason in report["notCompared"]
