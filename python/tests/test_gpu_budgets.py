# also runs in: gpu
"""What a step costs on an emulated GPU: the waits of the host, the bytes that cross the bus, and the memory."""

import pytest
import torch
import torch._dynamo  # Each forked trainer would otherwise import it.
from emulated_cuda import machine_or_skip
from file_trainer import Trainer, submit
from local_job import LocalJob, train
from problems import Problem, assert_same
from torch import nn
from torch.multiprocessing.reductions import StorageWeakRef
from torch.utils.data import DataLoader

import gradmesh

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


class Wide(Deep):
    def make_model(self):
        return nn.Sequential(nn.Linear(4, WIDTH), *(nn.Linear(WIDTH, WIDTH) for _ in range(4)), nn.Linear(WIDTH, 2))

    def script(self):
        """Also returns the most bytes that a pass has freed after `record_stream`, which CUDA's allocator cannot reuse at once."""
        self.set_up("cuda")
        most, record = 0, torch.Tensor.record_stream

        def note(tensor, stream):
            note.recorded.append((StorageWeakRef(tensor.untyped_storage()), tensor.nbytes))
            record(tensor, stream)

        # As a variable of the script, the list would have to be combined between trainers.
        note.recorded = []
        torch.Tensor.record_stream = note
        job = gradmesh.attach(self.model, self.optimizer)
        for _ in job.epochs(self.epochs):
            for step in job.steps(self.loader, 2):
                for batch in step:
                    note.recorded.clear()
                    self.loss(batch).backward()
                    most = max(most, sum(size for storage, size in note.recorded if storage.expired()))
                    # No version and no checksum shows this change, so it must not overlap a download.
                    self.model[-2].weight.grad.data.neg_().neg_()
                self._update()
        return self.result(), most


def train_wide():
    return train(Wide().script, 2)[0]


def test_the_downloads_of_a_backward_pass_reserve_no_copy_of_its_gradients(tmp_path):
    machine = machine_or_skip(tmp_path)
    weights, reserved = machine.call(train_wide)
    assert_same(weights, Wide().plain())
    assert 0 < reserved < 4 * WIDTH * WIDTH
    assert machine.total().races == []


def warnings_after_a_change_in(changing_step):
    def script():
        model = nn.Linear(4, 2).cuda()
        model.register_buffer("largest", torch.zeros((), device="cuda"))
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        job = gradmesh.attach(model, optimizer)
        for _ in job.epochs(1):
            for step in job.steps(DataLoader(torch.rand(16, 4), 4)):
                for inputs in step:
                    model(inputs.cuda()).mean().backward()
                    if step.number == changing_step:
                        model.largest.copy_(inputs.max())
                optimizer.step()
                optimizer.zero_grad()

    return train(script, 2, acceptDifferences=True)[1]


def warnings_of_buffers():
    return [warnings_after_a_change_in(step) for step in (1, 3)]


@pytest.mark.slow
def test_a_buffer_that_cannot_be_merged_is_named_also_after_the_last_step(tmp_path):
    for warnings in machine_or_skip(tmp_path).call(warnings_of_buffers):
        assert any("largest" in warning and "cannot be combined" in warning for warning in warnings)
