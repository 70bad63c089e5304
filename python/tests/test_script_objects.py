"""A script's tensors, gradients, buffers and plain objects behave as in a plain loop, through a join, a kill and a resume."""

import collections
import copy
import math
import time
import types

import pytest
import torch
from local_job import LocalJob, ScriptError, train, train_through_churn
from problems import Problem, assert_same
from torch import nn
from torch.nn import functional

import gradmesh


class Aliases(Problem):
    """It holds views of its weights and buffers, and a group of its optimizer. Its average has no `state_dict()`."""

    def make_others(self):
        self.model.register_buffer("level", torch.ones(2))
        self.live, self.group = list(self.model.state_dict().values()), self.optimizer.param_groups[0]
        self.average = types.SimpleNamespace(module=copy.deepcopy(self.model), of=self.model, window=collections.deque(maxlen=3))
        self.slow = list(self.average.module.state_dict().values())
        return [self.average]

    def after_step(self):
        self.model.level.mul_(0.9)
        self.group["lr"] *= 0.9
        self.average.window.append(self.group["lr"])
        for slow, fast in zip(self.slow, self.live, strict=True):
            slow.lerp_(fast, sum(self.average.window))

    def result(self):
        self.live[1].add_(1)
        return [super().result(), self.slow]


class LazyAliases(Aliases):
    """Its average pairs up the tensors in its first update, which a trainer that joins has not run."""

    def after_step(self):
        if not hasattr(self.average, "aliases"):
            self.average.aliases = list(zip(self.slow, self.live, strict=True))
        for slow, fast in self.average.aliases:
            slow.lerp_(fast, 0.3)


class IntegerState(Problem):
    """Its optimizer has state of another type than the parameter's."""

    def after_step(self):
        state = self.optimizer.state[self.model[0].bias]
        state["count"] = state.get("count", torch.tensor([2**30])) + 1

    def result(self):
        return self.optimizer.state[self.model[0].bias]


class Accumulating(Problem):
    """It steps after every third batch, and clears its gradients inside the inner loop."""

    reduction = "mean"

    def make_others(self):
        self.count = {"batches": 0}
        return [self.count]

    def loss(self, batch):
        if self.count["batches"] % 3 == 0:
            self.optimizer.zero_grad()
        return functional.cross_entropy(self.model(batch[0]), batch[1], reduction=self.reduction) / 8

    def _update(self):
        self.count["batches"] += 1
        if self.count["batches"] % 3 == 0:
            self.optimizer.step()


class AccumulatingSums(Accumulating):
    reduction = "sum"


class Zeroing(Accumulating):
    """Its first layer is reached by every other batch, and keeps moving with its momentum in between."""

    def loss(self, batch):
        hidden = self.model[:2](batch[0])
        return functional.cross_entropy(self.model[2](hidden.detach() if self.count["batches"] % 2 else hidden), batch[1])

    def _update(self):
        self.count["batches"] += 1
        self.optimizer.step()
        self.optimizer.zero_grad(set_to_none=False)


class Counting(nn.Linear):
    def __init__(self):
        super().__init__(4, 2)
        self.register_buffer("mean", torch.zeros(4))
        self.register_buffer("calls", torch.tensor(0))
        self.register_buffer("seen", torch.tensor(2**24 - 20))
        self.register_buffer("lowest", torch.tensor([math.inf, math.inf]))
        self.register_buffer("history", torch.zeros(1))
        self.temperature = 1.0

    def forward(self, inputs):
        self.mean.lerp_(inputs.mean(0), 0.3)
        self.calls += 1
        self.seen += len(inputs)
        return super().forward(inputs) * self.temperature

    def get_extra_state(self):
        return {"temperature": self.temperature}

    def set_extra_state(self, state):
        self.temperature = state["temperature"]


class Buffered(Problem):
    def make_model(self):
        return Counting()

    def after_step(self):
        model = self.model
        model.temperature *= 0.9
        model.lowest = model.lowest.minimum(model.bias.detach())
        model.history = torch.cat([model.history, model.bias.detach()])

    def result(self):
        return self.model.state_dict()


class Observed(Problem):
    def make_others(self):
        return [Counting()]

    def loss(self, batch):
        self.others[0](batch[0])
        return super().loss(batch)

    def result(self):
        return self.others[0].state_dict()


@pytest.mark.parametrize("kind", [Aliases, LazyAliases, IntegerState, Accumulating, AccumulatingSums, Zeroing, Buffered, Observed])
def test_a_script_ends_like_a_plain_loop(kind):
    problem, expected = kind(), kind().plain()
    problem.steps_options = {"micro_batch_size": 3}
    result, warnings = train_through_churn(problem.script)
    assert_same(result, expected)
    assert warnings == []
    assert_same(problem.script(), expected)


class Uninitialized(Problem):
    """Its unused buffers have whatever `torch.empty` may return. It uses two others, whose values float32 cannot hold."""

    leftover = 0

    def make_model(self):
        model = super().make_model()
        for name, values in dict(pointer=self.leftover, bank=[0.5, self.leftover], prime=2**61 - 1, mask=[0, -math.inf]).items():
            model.register_buffer(name, torch.tensor(values), persistent=False)
        return model

    def loss(self, batch):
        return super().loss(batch) * (self.model.prime % 3) * self.model.mask.exp().sum()


@pytest.mark.parametrize("leftovers", [(3, 2**46 + 1), (2**46 + 1, 3)])
def test_uninitialized_buffers_may_differ_between_trainers(leftovers):
    problem = Uninitialized()
    problem.leftover = leftovers[0]
    with LocalJob(problem.script, 1) as job:
        problem.leftover = leftovers[1]
        job.run(2).join()
        first, second = (trainer.description["statistics"] for trainer in job.trainers)
        assert first == second
        assert job.run(3).have_equal_states()
        checkpoint, warnings = job.checkpoint(), job.warnings
    with LocalJob(problem.script, 2, checkpoint) as job:
        assert_same(job.finish(), Uninitialized().plain())
        assert warnings + job.warnings == []


class FilledLate(Uninitialized):
    def after_step(self):
        self.model.pointer.fill_(1)
        self.model.mask = self.model.mask.clone()


@pytest.mark.parametrize("leftovers", [(3, 2**46 + 1), (2**46 + 1, 3)])
def test_an_uninitialized_buffer_that_is_filled_later_is_named(leftovers):
    problem = FilledLate()
    problem.leftover = leftovers[0]
    with LocalJob(problem.script, 1, acceptDifferences=True) as job:
        problem.leftover = leftovers[1]
        job.run(2).join()
        (warning,) = [text for text in job.run(3).warnings if "uninitialized" in text]
        assert "pointer" in warning and "mask" not in warning


class Queue(Problem):
    def make_model(self):
        model = super().make_model()
        model.register_buffer("queue", torch.zeros(16, dtype=torch.int64))
        return model

    def loss(self, batch):
        self.model.queue.copy_(torch.cat([self.model.queue, self.rows(10 * batch[1])])[-16:])
        return super().loss(batch)

    def rows(self, labels):
        return labels


def test_a_queue_makes_the_trainers_take_turns():
    result, (warning,) = train(Queue().script, 3)
    assert_same(result, Queue().plain())
    assert "buffer 'queue'" in warning and "stay whole" in warning


def test_a_queue_of_gathered_rows_is_that_of_the_plain_loop():
    class Gathered(Queue):
        def rows(self, labels):
            return self.job.all_gather(labels)

    result, warnings = train(Gathered().script, 3)
    assert_same(result, Queue().plain())
    assert warnings == []


def test_an_attached_module_that_the_inner_loop_changes_is_named():
    class Centered(Problem):
        def make_others(self):
            return [Counting()]

        def loss(self, batch):
            self.others[0].temperature += 1
            return super().loss(batch)

        def result(self):
            return self.others[0].temperature

    calls, (warning,) = train(Centered().script, 2, acceptDifferences=True)
    assert calls == Centered().plain()
    assert "the inner loop changes the attached Counting" in warning


def shrinking(is_script=True):
    problem = Problem()
    problem.set_up()
    job = gradmesh.attach(problem.model, problem.optimizer) if is_script else None
    for _ in job.epochs(2) if job else range(2):
        for step in job.steps(problem.loader) if job else ([batch] for batch in problem.loader):
            problem.model[0].weight.data.mul_(0.9)
            for batch in step:
                problem.loss(batch).backward()
            problem._update()
    return problem.result()


def test_the_code_above_the_inner_loop_of_an_interrupted_step_runs_once():
    with LocalJob(shrinking, 2) as job:
        job.run(3).kill()
        checkpoint = job.checkpoint()
        job.join()
        assert job.run(1).have_equal_states()
    assert_same(train(shrinking, checkpoint=checkpoint)[0], shrinking(is_script=False))


def test_clipping_a_gradient_that_is_not_exchanged_is_named():
    class Head(Problem):
        def make_optimizer(self):
            return torch.optim.SGD(self.model[2].parameters(), 0.1)

        def _update(self):
            nn.utils.clip_grad_norm_(self.model.parameters(), 0.1)
            super()._update()

    assert "clips the gradient of '0.weight'" in train(Head().script, 2, acceptDifferences=True)[1][0]


def test_an_optimizer_that_is_not_attached_is_named():
    class Replaced(Problem):
        def before_epoch(self, epoch):
            self.optimizer = self.make_optimizer()

    (warning,) = train(Replaced().script, acceptDifferences=True)[1]
    assert "steps a SGD that is not attached" in warning


def test_asking_for_the_main_trainer_above_the_loops_is_named_with_its_line():
    script = """import gradmesh, problems, test_script_stages
problem = problems.Problem()
problem.set_up()
job = gradmesh.attach(problem.model, problem.optimizer)
if job.is_main:
    print("never")
test_script_stages.fit(problem, job, problem.loader, 1)
"""
    (warning,) = train(script, 2, acceptDifferences=True)[1]
    assert warning.startswith("train.py:5: job.is_main is false") and "if epoch == 0 and job.is_main" in warning


def test_a_number_cannot_be_attached():
    class Numbered(Problem):
        def make_others(self):
            return [3]

    with pytest.raises(ScriptError, match="unlike this int; put a number or a string into a dictionary"):
        train(Numbered().script)


@pytest.mark.parametrize("update", ["its part", "the whole batch", "only on the main trainer"])
def test_a_repair_stops_the_job_only_if_each_trainer_has_changed_a_tensor_in_its_own_way(update):
    def script():
        torch.manual_seed(0)
        model, state = nn.Linear(1, 1), {"center": torch.zeros(()), "seconds": 0.0}
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        job = gradmesh.attach(model, optimizer, state, check=False)
        for _ in job.epochs(1):
            for step in job.steps(torch.utils.data.DataLoader(torch.arange(16.0)[:, None], 4)):
                for batch in step:
                    model(batch).mean().backward()
                optimizer.step()
                optimizer.zero_grad()
                state["seconds"] = time.perf_counter()
                mean = batch.mean() if update == "its part" else job.mean(batch.mean())
                if update != "only on the main trainer" or job.is_main:
                    state["center"] += mean
        return state["center"]

    with LocalJob(script, 2) as job:
        job.trainers[1].load(job.run(2).checkpoint())
        if update == "its part":
            with pytest.raises(ScriptError, match=r"each trainer has given a tensor of the attached dict other values; .* job\.mean"):
                job.finish()
        else:
            assert job.finish() == torch.arange(16.0).view(4, 4).mean(1).sum()
