"""The generator of scripts notices wrong jobs. `.ci/run generated` runs its seeded set."""

import pytest
from generated.cases import Case, draw, is_below_share, shrink
from generated.results import HALF_TOLERANCE
from generated.runner import Schedule, compare
from generated.source import known_slots
from generated.traits import TRAITS


def test_each_trait_fills_known_slots_and_excludes_known_tags():
    tags = {"ranks", "micro-batches", "shard", "pipeline"}.union(*(trait.tags for trait in TRAITS.values()))
    for trait in TRAITS.values():
        assert trait.code and set(trait.code) <= known_slots() and trait.excludes <= tags, trait.name


def test_each_trait_is_drawn():
    assert {name for seed in range(1500) for name in draw(seed).names} == set(TRAITS)


@pytest.mark.parametrize(
    ("trait", "right", "wrong", "detail"),
    [
        ("adamw", "optimizer.step()", "optimizer.step(); model.last.bias.data += 0.001 * (job.step == 12)", "last.bias differs"),
        ("checkpoint-of-each-epoch", "if job.is_main", "if job.is_main and epoch", "epoch-0.pt"),
        ("noise-of-numpy", "np.random.normal", "np.random.RandomState(job.step).normal", "distinct"),
    ],
)
def test_a_wrong_port_is_a_silent_difference(trait, right, wrong, detail):
    case = Case((trait,), schedule=Schedule(2, ((5, "resume"),)))
    outcome = compare(case.script(is_port=False), case.script(is_port=True).replace(right, wrong), case.schedule)
    assert outcome.kind == "silent" and detail in outcome.detail


@pytest.mark.parametrize(
    ("case", "accepted", "rejected"),
    [(Case(("mixup",)), "warned", "misleading"), (Case(("unfreezing",), schedule=Schedule(1, split="pipeline")), "refused", "failed")],
)
def test_a_message_counts_only_with_the_true_cause(case, accepted, rejected):
    assert case.run().kind == accepted
    assert compare(case.script(is_port=False), case.script(is_port=True), case.schedule, ["batch normalization"]).kind == rejected


@pytest.mark.parametrize("trait", ["autocast", "bfloat16-layer"])
def test_the_tolerance_of_bfloat16_catches_one_step_with_half_its_gradient(trait):
    case = Case((trait,))
    wrong = case.script(is_port=True).replace("loss.backward()", "(loss * (0.5 if step.number == 5 else 1)).backward()")
    assert case.run().kind == "right"
    assert compare(case.script(is_port=False), wrong, case.schedule, tolerance=HALF_TOLERANCE).kind == "silent"


@pytest.mark.parametrize(
    "traits",
    ["learned-temperature+zero-grad-at-the-top", "learned-temperature+sharpness-aware-phases", "adversary-in-phases+previous-gradient"],
)
def test_a_script_that_relies_on_a_used_gradient_is_stopped(traits):
    outcome = Case(tuple(traits.split("+"))).run()
    assert outcome.kind == "refused" and "used gradient" in outcome.detail


def test_the_share_of_right_scripts_allows_for_chance():
    assert [is_below_share(*counts, 0.9) for counts in [(60, 75), (50, 75), (4400, 5000)]] == [False, True, True]


def test_a_case_shrinks_to_its_cause():
    case = Case(("adamw", "mixup", "tuples"), schedule=Schedule(3, ((2, "resume"),)))
    assert shrink(case, lambda smaller: smaller.run().kind == "warned") == Case(("mixup",), schedule=Schedule(2))


def test_a_loader_that_prefetches_repeats_no_draws_of_its_dataset():
    assert Case(("transform-with-its-own-generator", "wrapped-loader"), schedule=Schedule(2)).run().kind == "right"
