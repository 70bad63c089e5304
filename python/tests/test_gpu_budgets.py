"""What a step costs on an emulated GPU: the waits of the host, the bytes that cross the bus, and the memory."""

import torch
from emulated_cuda import machine_or_skip
from file_trainer import Trainer, submit
from local_job import LocalJob, train
from problems import Problem, assert_same
from torch import nn

LAYERS, WIDTH = 16, 256
PARAMETERS = LAYERS * WIDTH * (WIDTH + 1)
FILE = f"""
def build(): return nn.Sequential(*(nn.Linear({WIDTH}, {WIDTH}) for _ in range({LAYERS})))
def optimizer(model, lr): return torch.optim.AdamW(model.parameters(), lr, eps=1e-3, fused=True)
"""
BATCH = torch.randn(2, WIDTH, generator=torch.Generator().manual_seed(0)), torch.tensor([3, 5])


def train_file():
    trainer = submit(FILE, BATCH, device="cuda")
    for step in range(4):
        trainer.step(Trainer.batch(*BATCH), keepGradients=True)
        trainer.call("update", rate=0.001, denominator=2, gradients="device", stale=[], progress={"step": step, "epoch": 0})
    trainer.call("download", arena="parameters", stale=[])
    model = trainer.reference()
    optimizer = torch.optim.AdamW(model.parameters(), 0.001, eps=1e-3)
    return trainer.parameters[:PARAMETERS].clone(), model, optimizer


def test_the_fused_optimizer_of_a_file_keeps_its_state_once_and_on_the_gpu(tmp_path):
    machine = machine_or_skip(tmp_path)
    weights, model, optimizer = machine.call(train_file)
    for _ in range(4):
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(BATCH[0]), BATCH[1]).backward()
        optimizer.step()
    assert_same(weights, nn.utils.parameters_to_vector(model.parameters()).detach())
    (process,) = machine.processes()
    assert process.peak_bytes <= 20 * PARAMETERS
    assert process.steps[-1].waits < 10


class Deep(Problem):
    """It has 50 tensors, and computes each batch in two micro-batches."""

    epochs = 1
    steps_options = {"micro_batch_size": 4}  # noqa: RUF012

    def make_model(self):
        return nn.Sequential(nn.Linear(4, 64), *(nn.Linear(64, 64) for _ in range(23)), nn.Linear(64, 2))


def train_script():
    with LocalJob(lambda: [torch.randn(3, device="cuda").cpu(), Deep().script("cuda")], 1) as job:
        first, weights = job.finish()
    return weights, first, train(lambda: [torch.randn(3, device="cuda").cpu(), Problem().script("cuda")])[0][0]


def test_the_step_of_a_script_stays_on_its_gpu_whose_generator_is_seeded(tmp_path):
    machine = machine_or_skip(tmp_path)
    weights, first, second = machine.call(train_script)
    assert_same(weights, Deep().plain())
    assert torch.equal(first, second)
    step = min(machine.processes(), key=lambda process: len(process.steps) or 100).steps[3]
    assert step.waits <= 15
    assert step.uploaded_bytes + step.downloaded_bytes < 4 * 64 * 64
