# also runs in: unchanged
"""What a hook does gives the whole `state_dict` of a stock run on two trainers, or the job names the difference."""

import itertools
import re

import pytest
from generated.results import first_difference
from generated.runner import Schedule, compare, run_job
from local_job import LocalJob
from unchanged.case import CHURN, IGNORED, slow
from unchanged.hook_effects import BATCH_HOOKS, CONTAINERS, DRAWS, EDITS, EFFECTS, hooks_of, script_editing, script_with

pytest.importorskip("transformers.trainer")
pytest.importorskip("pytorch_lightning")

CAUSES = {
    "weights": r"changes .*(weight|parameter)",
    "gradients": r"changes the gradients",
    "buffer": r"buffer '?calls|changes .*buffer",
    "noise": r"global generator|changes .*(weight|parameter)",
    "seed": r"global generator",
    "NumPy's noise": r"NumPy's global generator",
}
# These hooks run for each trainer's own samples, or only on the main trainer.
PER_TRAINER = [
    "on_before_batch_transfer",
    "transfer_batch_to_device",
    "on_after_batch_transfer",
    "on_before_backward",
    "backward",
    "on_save",
]
# These run between a step's accumulated batches.
BETWEEN_BATCHES = ["on_substep_end", "on_train_batch_start", "on_train_batch_end", "on_after_backward"]
BETWEEN_BATCHES += ["on_before_zero_grad", "optimizer_zero_grad", "optimizer_step"]


@pytest.fixture
def with_notes(monkeypatch):
    """Dropout also draws random numbers, so the message about those is not a warning. Taking turns excuses no difference."""
    warnings = LocalJob.warnings.fget

    def with_draws(job):
        causes = [text for text in warnings(job) if "stay whole" not in text]
        return causes + [text for method, text in job.notices if method == "info" and "global generator" in text]

    monkeypatch.setattr(LocalJob, "warnings", property(with_draws))


def check_right(script, schedule, may_take_turns=False):
    outcome = compare(script, script, schedule, ["stay whole"], IGNORED, 1e-4, adapts=True)
    assert outcome.kind == "right" or (may_take_turns and outcome.kind == "warned"), outcome


@slow
@pytest.mark.parametrize("edit", EDITS)
@pytest.mark.parametrize("container", CONTAINERS)
def test_a_batch_is_trained_as_its_hook_has_left_it(container, edit):
    is_indivisible = edit == "fewer samples" or container in ("object with slots", "list with a table")
    check_right(script_editing(container, edit), Schedule(), is_indivisible)


@slow
@pytest.mark.parametrize("edit", ["assignment", "across samples", "fewer samples"])
@pytest.mark.parametrize("hook", list(BATCH_HOOKS)[1:])
def test_each_hook_that_gets_a_batch_may_change_it(hook, edit):
    check_right(script_editing("dataclass", edit, hook=hook), Schedule(), may_take_turns=edit != "assignment")


@pytest.mark.parametrize(("accumulation", "is_stream"), [(1, False), (2, False), (1, True)])
def test_a_hook_changes_its_batch_through_joins_and_failures(accumulation, is_stream, with_notes):
    check_right(script_editing("dataclass", "assignment", accumulation, is_stream), CHURN)


def rows():
    """Changes of the model add up, so the hooks that act as in stock share a job. A seed or a message would hide those of other hooks."""
    for program, accumulation in [("lightning", 1), ("lightning", 2), ("hf", 2)]:
        hooks = hooks_of(program)
        apart = [name for name in hooks if name in PER_TRAINER or (accumulation > 1 and name in BETWEEN_BATCHES)]
        for effect in EFFECTS:
            others = [name for name in hooks if name not in apart]
            yield pytest.param(program, others, effect, accumulation, id=f"{program}-{accumulation}-{effect}-others")
        is_repeated = (program, accumulation) == ("lightning", 2)
        pairs = [*itertools.product(BETWEEN_BATCHES if is_repeated else apart, EFFECTS)]
        if not is_repeated:
            pairs += [
                *itertools.product(hooks, ["noise", "seed"]),
                *itertools.product(["on_train_batch_start", "on_step_end"], ["NumPy's noise"]),
            ]
        for hook, effect in pairs:
            if hook in hooks:
                yield pytest.param(program, [hook], effect, accumulation, id=f"{program}-{accumulation}-{effect}-{hook}")


@slow
@pytest.mark.parametrize(("program", "hooks", "effect", "accumulation"), list(rows()))
def test_the_effect_of_each_hook_is_right_or_named(program, hooks, effect, accumulation, with_notes, tmp_path):
    script = script_with(program, hooks, effect, accumulation)
    outcome = compare(script, script, Schedule(), [CAUSES[effect]], IGNORED, 1e-4, forks_stock=False, adapts=True)
    if effect in DRAWS and outcome.kind == "silent":
        # A job has other random numbers than one process and says so, but they must not depend on its trainers.
        assert re.search(CAUSES[effect], outcome.detail.partition("; ")[2]), outcome
        if hooks == ["on_prediction_step"]:
            # Like dropout, it draws for each trainer's own batches.
            return
        for trainers in (1, 2):
            run_job(script, Schedule(trainers), tmp_path / str(trainers), adapts=True)
        assert first_difference(tmp_path / "1", tmp_path / "2", 1e-4, IGNORED) is None
    else:
        assert outcome.kind == "right" or (len(hooks) == 1 and outcome.is_acceptable), outcome
