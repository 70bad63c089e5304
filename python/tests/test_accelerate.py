"""Scripts with Accelerate end like the same loop with the stock Accelerator."""

import shutil
from pathlib import Path

import pytest
import torch
from local_job import LocalJob, ScriptError, train, train_through_churn
from problems import Problem, assert_same, samples
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

accelerate = pytest.importorskip("accelerate")

from safetensors.torch import load_file  # noqa: E402

import gradmesh.accelerate  # noqa: E402


@pytest.fixture(autouse=True)
def in_a_new_process_state(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    yield
    accelerate.state.AcceleratorState._reset_state(reset_partial_state=True)
    accelerate.state.GradientState._reset_state()


class Stream(IterableDataset):
    def __iter__(self):
        return zip(*samples(), strict=True)


class Run:
    """An epoch has 10 batches, of which the last has one sample. The last of its 4 steps has only that batch."""

    def __init__(self, kind, dataset=None, reduction="mean", **loading):
        torch.manual_seed(0)
        project = accelerate.utils.ProjectConfiguration("project", automatic_checkpoint_naming=True, total_limit=2)
        self.accelerator = kind(cpu=not torch.cuda.is_available(), gradient_accumulation_steps=3, project_config=project)
        model = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 2))
        optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.5)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
        order = torch.Generator().manual_seed(1)
        loader = DataLoader(dataset or TensorDataset(*samples()), 4, shuffle=dataset is None, generator=order, **loading)
        prepared = self.accelerator.prepare(model, optimizer, scheduler, loader, DataLoader(TensorDataset(*samples(11)), 4))
        self.model, self.optimizer, self.scheduler, self.loader, self.validation = prepared
        self.reduction = reduction

    def backward(self, batch):
        self.accelerator.backward(functional.cross_entropy(self.model(batch[0]).movedim(-1, 1), batch[1], reduction=self.reduction))

    def update(self):
        if self.accelerator.sync_gradients:
            self.accelerator.clip_grad_norm_(self.model.parameters(), 2)
        self.optimizer.step()
        self.scheduler.step()
        self.optimizer.zero_grad()

    def result(self):
        outputs = torch.cat([self.accelerator.gather_for_metrics(self.model(inputs).detach()) for inputs, _ in self.validation])
        saved = {str(path): load_file(path) for path in Path("project").rglob("*.safetensors")}
        return {"weights": self.model.cpu().state_dict(), "outputs": outputs.cpu(), "saved": saved}

    def stock(self):
        for _ in range(3):
            for batch in self.loader:
                with self.accelerator.accumulate(self.model):
                    self.backward(batch)
                    self.update()
            self.accelerator.save_state()
        return self.result()

    def script(self):
        for _ in self.accelerator.epochs(3):
            for step in self.accelerator.steps(self.loader):
                for batch in step:
                    with self.accelerator.accumulate(self.model):
                        self.backward(batch)
                self.update()
            self.accelerator.save_state()
        return self.result()


@pytest.mark.parametrize("options", [{}, {"reduction": "sum"}, {"dataset": Stream()}])
def test_accumulation_clipping_and_saved_states_equal_the_stock_ones(options, tmp_path, monkeypatch):
    result, warnings = train_through_churn(lambda: Run(gradmesh.accelerate.Accelerator, **options).script())
    alone = Run(gradmesh.accelerate.Accelerator, **options).script()
    (tmp_path / "stock").mkdir()
    monkeypatch.chdir("stock")
    expected = Run(accelerate.Accelerator, **options).stock()
    assert len(expected["saved"]) == 2
    assert_same(alone, expected)
    assert_same(result, expected)
    assert warnings == []


@pytest.mark.parametrize("reduction", ["mean", "sum"])
def test_whole_and_cut_batches_count_equally_after_a_death(reduction, tmp_path, monkeypatch):
    inputs, labels = samples(72)
    dataset = TensorDataset(inputs.view(24, 3, 4), labels.masked_fill(torch.arange(72) % 7 < 2, -100).view(24, 3))
    with LocalJob(lambda: Run(gradmesh.accelerate.Accelerator, dataset, reduction).script(), 3) as job:
        job.kill_and_continue(2, added=[[8, 10], [10, 12]])
        result = job.finish()
    (tmp_path / "stock").mkdir()
    monkeypatch.chdir("stock")
    assert_same(result["weights"], Run(accelerate.Accelerator, dataset, reduction).stock()["weights"])


def test_a_label_that_is_ignored_in_another_part_of_a_batch_changes_the_weight(tmp_path, monkeypatch):
    inputs, labels = samples(72)
    dataset = TensorDataset(inputs, labels.masked_fill(torch.arange(72) % 5 == 0, -100))

    def note_start(_worker):
        with (tmp_path / "starts").open("a") as starts:
            starts.write(".")

    with LocalJob(lambda: Run(gradmesh.accelerate.Accelerator, dataset, num_workers=1, worker_init_fn=note_start).script(), 2) as job:
        job.run(8)
        before = (tmp_path / "starts").read_text()
        job.run(3)
        assert (tmp_path / "starts").read_text() == before, "reading the whole batches starts no worker"
        result = job.finish()
    (tmp_path / "stock").mkdir()
    monkeypatch.chdir("stock")
    assert_same(result["weights"], Run(accelerate.Accelerator, dataset).stock()["weights"])


class Validating(Run):
    """Weights each batch's loss by repeating it, as the examples of transformers do. The validation's last batch has 3 samples."""

    def __init__(self, kind, is_divided=False):
        super().__init__(kind)
        self.is_divided = is_divided

    def backward(self, batch):
        assert len(self.accelerator.gather_for_metrics(batch[1])) == len(batch[1])
        super().backward(batch)

    def repeated_loss(self, batch):
        loss = functional.cross_entropy(self.model(batch[0]), batch[1]).detach()
        return self.accelerator.gather_for_metrics(loss.repeat(4))

    def validate(self):
        if self.is_divided:
            return torch.cat(self.accelerator.job.evaluate(self.repeated_loss, self.validation))
        return torch.cat([self.repeated_loss(batch) for batch in self.validation])

    def script(self):
        for _ in self.accelerator.epochs(3):
            for step in self.accelerator.steps(self.loader):
                for batch in step:
                    self.backward(batch)
                self.update()
            losses = self.validate()
        return losses


@pytest.mark.parametrize("is_divided", [False, True])
def test_gather_for_metrics_cuts_only_the_last_batch_of_a_validation(is_divided):
    result, _ = train(lambda: Validating(gradmesh.accelerate.Accelerator, is_divided).script(), 2)
    stock = Validating(accelerate.Accelerator)
    stock.stock()
    expected = stock.validate()
    assert len(expected) == 11
    assert_same(result, expected)


def test_the_next_main_trainer_saves_a_state_that_never_left_the_previous_one_also_after_a_break():
    class Stopping(Run):
        def script(self):
            for _ in self.accelerator.epochs(3):
                for step in self.accelerator.steps(self.loader):
                    for batch in step:
                        self.backward(batch)
                    self.update()
                    if step.number == 1:
                        break
                self.accelerator.save_state()
                break
            return self.result()

    with LocalJob(lambda: Stopping(gradmesh.accelerate.Accelerator).script(), 2) as job:
        job.run().trainers.pop(0).kill()
        shutil.rmtree(job.folder / "project")
        result = job.finish()
    assert job.step == 2
    assert_same(result["saved"], {"project/checkpoints/checkpoint_0/model.safetensors": dict(result["weights"])})


def test_clipping_a_part_of_the_gradient_is_refused():
    class Early(Run):
        def backward(self, batch):
            super().backward(batch)
            self.accelerator.clip_grad_norm_(self.model.parameters(), 2)

    with pytest.raises(ScriptError, match="clip them after that loop"):
        train(lambda: Early(gradmesh.accelerate.Accelerator).script())


class Prepared(Problem):
    accumulation = 1

    def make_others(self):
        accelerator = accelerate.Accelerator(cpu=True, gradient_accumulation_steps=self.accumulation)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.9)
        self.model, self.optimizer, self.loader, scheduler = accelerator.prepare(self.model, self.optimizer, self.loader, scheduler)
        return [scheduler]

    def after_step(self):
        self.others[0].step()


def test_attach_takes_what_the_stock_accelerator_has_prepared():
    assert_same(train_through_churn(Prepared().script)[0], Prepared().plain())


def test_attach_refuses_the_accumulation_of_the_stock_accelerator():
    problem = Prepared()
    problem.accumulation = 2
    with pytest.raises(ScriptError, match=r"use gradmesh\.accelerate"):
        train(problem.script)


def test_a_job_that_returns_to_a_checkpoint_replaces_its_own_later_saves():
    expected = Run(accelerate.Accelerator).stock()
    with LocalJob(lambda: Run(gradmesh.accelerate.Accelerator).script()) as job:
        checkpoint = job.run(9).checkpoint()
        job.run().return_to(checkpoint)
        assert_same(job.finish(), expected)
        assert job.restarts == 1
