"""A script may train several times, and a trainer that joins or resumes in a later stage gets the same result."""

import pytest
import torch
from local_job import LocalJob, ScriptError, train
from problems import Problem, assert_same, samples
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import gradmesh


def fit(problem, job, loader, epochs):
    for _ in job.epochs(epochs) if job else range(epochs):
        for step in job.steps(loader) if job else ([batch] for batch in loader):
            for batch in step:
                problem.loss(batch).backward()
            problem.optimizer.step()
            problem.optimizer.zero_grad()


def folds(is_script=True):
    """Each fold has a new model and a loader of another length, and only the first one is seeded."""
    problem, results = Problem(), []
    problem.set_up()
    for count in (20, 37, 30):
        problem.model = problem.make_model()
        problem.optimizer = problem.make_optimizer()
        job = gradmesh.attach(problem.model, problem.optimizer) if is_script else None
        fit(problem, job, DataLoader(TensorDataset(*samples(count)), count // 4, shuffle=True), 2)
        results.append(problem.result())
    return results


def unfreezing(is_script=True):
    """One job has three loops, between which its optimizer gets further parameters."""
    problem = Problem()
    problem.set_up()
    problem.model[0].requires_grad_(False)
    problem.optimizer = torch.optim.SGD(problem.model[2].parameters(), 0.1, momentum=0.9)
    job = gradmesh.attach(problem.model, problem.optimizer) if is_script else None
    fit(problem, job, problem.loader, 1)
    for parameter in problem.model[0].parameters():
        problem.optimizer.add_param_group({"params": parameter.requires_grad_(True)})
        problem.model[2].bias.data.mul_(0.5)
        fit(problem, job, problem.loader, 2)
    return problem.result()


@pytest.mark.parametrize("script", [folds, unfreezing])
def test_stages_end_like_the_plain_script_through_a_join_a_kill_and_a_resume(script):
    expected = script(is_script=False)
    assert_same(script(), expected)
    with LocalJob(script, 2) as job:
        assert job.finish_stage()
        job.run(2).join()
        job.run(1).kill()
        job.run(1).kill()
        assert job.finish_stage()
        checkpoint = job.run(3).checkpoint()
        assert_same(job.finish(), expected)
        assert (job.restarts, job.warnings) == (0, [])
    assert_same(train(script, 2, checkpoint=checkpoint)[0], expected)


def test_a_later_stage_draws_other_numbers():
    class Drawing(Problem):
        def loss(self, batch):
            draws.append(torch.rand(()).item())
            return super().loss(batch)

    problem, draws = Drawing(), []
    problem.set_up()
    for _ in range(3):
        fit(problem, gradmesh.attach(problem.model, problem.optimizer), problem.loader, 1)
    assert len(set(draws)) == 15


def test_a_trainer_that_lacks_a_variable_of_an_earlier_stage_says_so():
    def script():
        problem = Problem()
        problem.script()
        print(problem.step.loss)
        problem.script()

    with LocalJob(script) as job, pytest.raises(ScriptError, match=r"skips the epochs of stage 1.*in an attached object"):
        job.finish_stage()
        job.run(1).join()


def test_a_stage_may_begin_with_the_last_number_that_the_sampler_has_had():
    def script(is_script):
        problem, dataset = Problem(), TensorDataset(*samples())
        problem.set_up()
        loader = DataLoader(dataset, 8, sampler=DistributedSampler(dataset, 1, 0))
        for number in (3, 3, 0):
            loader.sampler.set_epoch(number)
            fit(problem, gradmesh.attach(problem.model, problem.optimizer) if is_script else None, loader, 1)
        return problem.result()

    assert_same(script(True), script(False))
