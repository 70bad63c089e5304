"""What a submission says about a split."""

from functools import partial

import torch
from torch import nn

from gradmesh_engine.parts.cuts import decode_plan, plan_stages
from gradmesh_engine.parts.split import sharding_warnings


def test_very_unequal_stages_get_a_warning_unless_their_devices_are_as_unequal():
    model = nn.Sequential(*(nn.Linear(4, 4) for _ in range(10)))
    run = partial(model, torch.ones(2, 4))
    assert plan_stages(model, run, 3).warnings(model) == []
    unequal = plan_stages(model, run, 2, cuts=["9"])
    assert "stage 1 holds 90% of the parameters and their state, and stage 2 10%" in unequal.warnings(model)[0]
    assert unequal.warnings(model, memory=[80e9, 16e9]) == []


def test_batch_normalization_in_training_mode_gets_a_warning_under_shard():
    model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.LayerNorm(4))
    assert "batch normalization in '1' sees only each trainer's share" in sharding_warnings(model)[0]
    model[1].eval()
    assert sharding_warnings(model) == []


def test_layers_that_no_traced_batch_uses_are_named_and_further_batches_are_tried():
    model = nn.Sequential(*(nn.Linear(4, 4) for _ in range(4)))
    some, whole = partial(model[1:], torch.ones(2, 4)), partial(model, torch.ones(2, 4))
    summary = plan_stages(model, some, 2).summary(model)
    assert "does not use '0.weight', '0.bias' (20 parameters), so every stage holds them" in summary[-1]
    assert plan_stages(model, some, 2, further_runs=[some, whole]) == plan_stages(model, whole, 2)


def test_a_plan_of_release_0_3_0_is_read():
    stages = [{"start": "", "crossing": [], "tensors": [0]}, {"start": "1", "crossing": [[0, 0]], "tensors": [1]}]
    plan = decode_plan({"stages": stages, "skippable": ["0", "1"], "written": [], "divides": True})
    assert plan.users(nn.Sequential(nn.PReLU(), nn.PReLU())) == {"0.weight": [0], "1.weight": [1]}
