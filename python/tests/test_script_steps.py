# also runs in: newest_libraries
"""A script ends like a plain loop on any number of trainers, and its state reaches the trainers that join."""

import copy
import os
import sys

import pytest
import torch
from local_job import LocalJob, ScriptError, train, train_through_churn
from problems import Problem, assert_same, samples
from torch import nn
from torch.nn import functional
from torch.optim.swa_utils import AveragedModel
from torch.utils.data import DataLoader, TensorDataset

import gradmesh


class Scheduled(Problem):
    """It has a scheduler, a moving average, a layer that no batch uses, and code before each epoch that must run only once."""

    def make_model(self):
        model = super().make_model()
        model[0].unused = nn.Parameter(torch.ones(2))
        return model

    def make_optimizer(self):
        return torch.optim.AdamW(self.model.parameters(), 0.01, weight_decay=0.1)

    def make_others(self):
        return [torch.optim.lr_scheduler.MultiStepLR(self.optimizer, [3, 9], 0.5), AveragedModel(self.model)]

    def before_epoch(self, epoch):
        self.optimizer.param_groups[0]["weight_decay"] *= 0.5

    def after_step(self):
        self.others[0].step()
        self.others[1].update_parameters(self.model)

    def result(self):
        return super().result() | self.others[1].state_dict()


@pytest.mark.parametrize("trainers", [1, 2, 3, 6])
def test_a_script_ends_like_a_plain_loop(trainers):
    result, warnings = train(Scheduled().script, trainers)
    assert_same(result, Scheduled().plain())
    assert warnings == []


@pytest.mark.parametrize("micro_batch_size", [None, 3])
def test_a_script_under_plain_python_ends_like_a_plain_loop(micro_batch_size):
    problem = Scheduled()
    problem.steps_options = {"micro_batch_size": micro_batch_size}
    assert_same(problem.script(), Scheduled().plain())


def test_a_join_a_kill_and_a_resume_change_nothing():
    assert_same(train_through_churn(Scheduled().script)[0], Scheduled().plain())


@pytest.mark.parametrize("epochs", [2, 3])
def test_a_finished_run_resumes_with_the_same_or_more_epochs(epochs):
    shorter, longer = Scheduled(), Scheduled()
    shorter.epochs, longer.epochs = 2, epochs
    with LocalJob(shorter.script, 2) as job:
        checkpoint = job.run().checkpoint()
    assert_same(train(longer.script, 2, checkpoint=checkpoint)[0], longer.plain())


def test_nothing_runs_twice(tmp_path):
    class Counted(Problem):
        def before_epoch(self, epoch):
            with open(tmp_path / "epochs", "a") as file:
                file.write(str(epoch))

    with LocalJob(Counted().script) as job:
        checkpoint = job.run(2).checkpoint()
    train(Counted().script, checkpoint=checkpoint)
    assert (tmp_path / "epochs").read_text() == "0" + "012"


def test_one_trainer_is_the_main_one_in_every_epoch(tmp_path):
    class Announcing(Problem):
        def before_epoch(self, epoch):
            if self.job.is_main:
                with open(tmp_path / "epochs", "a") as file:
                    file.write(str(epoch))

    train(Announcing().script, 3)
    assert (tmp_path / "epochs").read_text() == "012"


def test_replicas_start_from_the_first_trainers_weights_and_seeds(tmp_path):
    class Unseeded(Problem):
        def set_up(self, device="cpu"):
            self.seed = os.getpid()
            super().set_up(device)

    with LocalJob(Unseeded().script, 3) as job:
        reference = Problem()
        reference.seed = job.trainers[0].description["pid"]
        assert_same(job.finish(), reference.plain())


class History:
    """An attached object whose state grows with each step."""

    def __init__(self):
        self.rows, self.names = [], []

    def state_dict(self):
        return {"rows": self.rows, "names": self.names}

    def load_state_dict(self, state):
        self.rows, self.names = state["rows"], state["names"]


def test_a_state_may_grow_without_limit():
    class Growing(Scheduled):
        def make_others(self):
            return [*super().make_others(), History()]

        def after_step(self):
            super().after_step()
            self.others[2].rows.append(self.model[0].bias.detach().repeat(10_000))
            self.others[2].names += [f"name {len(self.others[2].rows)}"] * 2000

        def result(self):
            return super().result() | {"rows": torch.cat(self.others[2].rows), "names": torch.tensor(len(self.others[2].names))}

    assert_same(train_through_churn(Growing().script)[0], Growing().plain())


class Unfreezing(Problem):
    """It changes what is frozen only in the epochs in which that happens, so a trainer that joins later has to be told."""

    epochs = 4

    def make_model(self):
        model = super().make_model()
        model[0].requires_grad_(False)
        return model

    def make_loader(self):
        return DataLoader(TensorDataset(*samples(24)), batch_size=8, shuffle=True)

    def make_optimizer(self):
        return torch.optim.AdamW(self.model.parameters(), 0.01)

    def before_epoch(self, epoch):
        if epoch == 1:
            self.model[0].requires_grad_(True)
        if epoch == 3:
            self.model[2].requires_grad_(False)


def test_layers_may_be_frozen_and_unfrozen():
    assert_same(train_through_churn(Unfreezing().script)[0], Unfreezing().plain())


def test_a_parameter_that_another_file_gives_an_optimizer_later_is_refused():
    class Added(Unfreezing):
        def make_optimizer(self):
            return torch.optim.SGD(self.model[2].parameters(), 0.1)

        def before_epoch(self, epoch):
            if epoch == 1:
                self.optimizer.add_param_group({"params": self.model[0].requires_grad_(True).parameters()})

    with pytest.raises(ScriptError, match=r"begins to train '0.weight', '0.bias' after attach\(\); give the optimizer all parameters"):
        train(Added().script, 2)


def test_two_optimizers_sparse_gradients_and_a_step_without_labels():
    class Tagger(Problem):
        def make_model(self):
            return nn.Sequential(nn.Embedding(10, 4, sparse=True), nn.Linear(4, 3))

        def make_loader(self):
            tokens = torch.randint(10, (32, 5))
            labels = (tokens % 3).masked_fill(torch.rand(32, 5) < torch.rand(32, 1), -100)
            labels[8:16] = -100
            return DataLoader(TensorDataset(tokens, labels), batch_size=8)

        def make_optimizer(self):
            return torch.optim.SGD(self.model[0].parameters(), 0.5)

        def make_others(self):
            return [torch.optim.SGD(self.model[1].parameters(), 0.1)]

        def loss(self, batch):
            return functional.cross_entropy(self.model(batch[0]).transpose(1, 2), batch[1])

        def after_step(self):
            self.others[0].step()
            self.others[0].zero_grad()

    for trainers in (1, 3):
        assert_same(train(Tagger().script, trainers)[0], Tagger().plain())


def test_the_buffers_of_all_trainers_are_averaged():
    class Averaging(nn.Linear):
        def __init__(self):
            super().__init__(4, 2)
            self.register_buffer("mean", torch.zeros(4))

        def forward(self, inputs):
            self.mean = 0.9 * self.mean + 0.1 * inputs.mean(0)
            return super().forward(inputs)

    class WithBuffer(Problem):
        def make_model(self):
            return Averaging()

    assert_same(train_through_churn(WithBuffer().script)[0], WithBuffer().plain())


def test_all_gather_and_mean_give_the_values_of_the_whole_batch():
    class Contrastive(Problem):
        def loss(self, batch):
            rows = self.model(batch[0])
            if self.job is not None:
                rows = self.job.all_gather(rows)
                self.means.append(self.job.mean(batch[0].mean()))
            else:
                self.means.append(batch[0].mean())
            return functional.cross_entropy(rows @ rows.T, torch.arange(len(rows)))

        def before_epoch(self, epoch):
            self.means = []

        def result(self):
            return super().result() | {"means": torch.stack(self.means)}

    result, warnings = train(Contrastive().script, 2)
    assert_same(result, Contrastive().plain())
    assert warnings == []


def test_the_main_trainer_logs_values():
    class Logging(Problem):
        epochs = 1

        def after_step(self):
            self.job.log({"square": self.job.step**2})

    with LocalJob(Logging().script, 2) as job:
        job.finish()
    assert [value for method, value in job.notices if method == "logValues"] == [
        {"step": step, "values": {"square": step**2}} for step in range(1, 6)
    ]


def test_a_module_that_changes_without_being_attached_is_named():
    class Forgetful(Problem):
        def make_others(self):
            self.average = copy.deepcopy(self.model)
            return []

        def after_step(self):
            self.average.load_state_dict(self.model.state_dict())

    (warning,) = train(Forgetful().script, acceptDifferences=True)[1]
    assert "changes a Linear in a module that is not attached" in warning


def mistaken(mistake):
    problem = Problem()
    problem.set_up()
    model, optimizer = problem.model, problem.optimizer
    if mistake == "no attach":
        return
    if mistake == "exit":
        raise SystemExit("no data")
    if mistake == "handled":
        try:
            open("data/train.bin").close()
        except OSError:
            sys.exit(1)
    if mistake == "process group":
        torch.distributed.init_process_group()
    if mistake == "scheduler":
        problem.scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1)
    job = gradmesh.attach(model, torch.optim.LBFGS(model.parameters()) if mistake == "LBFGS" else optimizer)
    for _ in job.epochs(2):
        for step in job.steps(list(problem.loader) if mistake == "list" else problem.loader):
            for batch in step:
                problem.loss(batch).backward()
                if mistake == "early step":
                    optimizer.step()
            if mistake != "no step":
                optimizer.step()
        if mistake == "mean on main" and job.is_main:
            job.mean(1)
        if mistake == "exception":
            print(1 / 0)


@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        ("no attach", r"ended without calling gradmesh\.attach"),
        ("exit", r"^train\.py: no data$"),
        ("handled", r"^FileNotFoundError: .*data/train\.bin.*\.meshignore"),
        ("process group", "calls init_process_group"),
        ("scheduler", "StepLR is not attached"),
        ("LBFGS", "LBFGS cannot take a step"),
        ("list", "takes a DataLoader"),
        ("early step", r"optimizer\.step\(\) ran inside the loop"),
        ("no step", "no optimizer used the gradients"),
        ("mean on main", r"only some of the trainers have called job\.mean"),
        ("exception", "ZeroDivisionError: division by zero"),
    ],
)
def test_a_mistake_ends_the_job_with_its_cause(mistake, message):
    with pytest.raises(ScriptError, match=message):
        train(lambda: mistaken(mistake), 2)
