"""What a hook does gives the whole `state_dict` of a stock run on two trainers, or the job names the difference."""

import pytest
from generated.runner import Schedule, compare
from local_job import LocalJob
from unchanged.case import CHURN, IGNORED, slow
from unchanged.hook_effects import CONTAINERS, EDITS, EFFECTS, hooks_of, script_editing, script_with

pytest.importorskip("transformers.trainer")
pytest.importorskip("pytorch_lightning")

CAUSES = {
    "weights": r"changes .*(weight|parameter)",
    "gradients": r"changes the gradients",
    "buffer": r"buffer '?calls|changes .*buffer",
    "noise": r"global generator|changes .*(weight|parameter)",
    "seed": r"global generator",
}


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
    assert outcome.kind == "right" or (may_take_turns and outcome.kind == "warned" and outcome.difference is None), outcome


@slow
@pytest.mark.parametrize("edit", EDITS)
@pytest.mark.parametrize("container", CONTAINERS)
def test_a_batch_is_trained_as_its_hook_has_left_it(container, edit):
    is_indivisible = edit == "fewer samples" or container in ("object with slots", "list with a table")
    check_right(script_editing(container, edit), Schedule(), is_indivisible)


@pytest.mark.parametrize(("accumulation", "is_stream"), [(1, False), (2, False), (1, True)])
def test_a_hook_changes_its_batch_through_joins_and_failures(accumulation, is_stream, with_notes):
    check_right(script_editing("dataclass", "assignment", accumulation, is_stream), CHURN)


def unnamed_differences(program, hooks, effect):
    """Hooks that are right together need no job each. Of the others, each has to be right or named by itself."""
    script = script_with(program, hooks, effect)
    outcome = compare(script, script, Schedule(), [CAUSES[effect]], IGNORED, 1e-4, adapts=True)
    if outcome.kind == "right" or (len(hooks) == 1 and outcome.is_acceptable):
        return []
    if len(hooks) == 1:
        return [f"{hooks[0]}: {outcome.kind}: {outcome.detail[-200:]}"]
    size = 1 if len(hooks) <= 5 else 5
    return [line for start in range(0, len(hooks), size) for line in unnamed_differences(program, hooks[start : start + size], effect)]


@slow
@pytest.mark.parametrize("effect", EFFECTS)
@pytest.mark.parametrize("program", ["lightning", "hf"])
def test_the_effect_of_each_hook_is_right_or_named(program, effect, with_notes):
    lines = unnamed_differences(program, hooks_of(program), effect)
    assert not lines, "\n".join(lines)
