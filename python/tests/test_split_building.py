"""What a script does to its module between `gradmesh.build` and `attach` has the effect that it has without a split."""

import copy
import io

import pytest
import torch
from split_replica import train_sharded, train_staged, train_whole
from torch import nn
from torch.testing import assert_close

import gradmesh
from gradmesh_engine.errors import UsageError
from gradmesh_engine.parts import building

# The weights are large enough to be deferred, and the biases are not.
WIDTH = 160


def network():
    return nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH))


@pytest.fixture
def split(monkeypatch):
    monkeypatch.setattr(building, "defers_in_script", True)


def load(model, **options):
    model.load_state_dict({name: torch.full(value.shape, 0.05) for name, value in model.state_dict().items()}, **options)


def assign_data(model):
    model[0].weight.data = model[1].weight.data.T * 2


def write_rows(model):
    with torch.no_grad():
        model[0].weight[3].zero_()
        model[1].weight.data[:, 5] = 7


def tie(model):
    model[1].weight = model[0].weight


def write_to_a_copy(model):
    duplicate = copy.deepcopy(model)
    duplicate[0].weight.data.zero_()
    model.append(duplicate)


def save_and_load(model):
    file = io.BytesIO()
    torch.save(model[0].state_dict(), file)
    model[1].load_state_dict(torch.load(io.BytesIO(file.getvalue())))


def initialize_from_data(model):
    with torch.no_grad():
        model[1].weight /= model(torch.ones(2, WIDTH)).std()


CHANGES = {
    "load_state_dict": load,
    "load_state_dict with assign": lambda model: load(model, assign=True),
    "constant_": lambda model: nn.init.constant_(model[0].weight, 0.05),
    "trunc_normal_": lambda model: nn.init.trunc_normal_(model[0].weight),
    "orthogonal_": lambda model: nn.init.orthogonal_(model[0].weight),
    "reset_parameters": lambda model: model[1].reset_parameters(),
    "data.normal_": lambda model: model[0].weight.data.normal_(),
    "data =": assign_data,
    "views": write_rows,
    "numpy": lambda model: model[0].weight.detach().numpy().fill(3),
    "state_dict": lambda model: model.state_dict()["0.weight"].mul_(2),
    "foreach": lambda model: torch._foreach_mul_([p.data for p in model.parameters()], 2),
    "rounding": lambda model: model.bfloat16().float(),
    "tying": tie,
    "deepcopy": write_to_a_copy,
    "torch.save": save_and_load,
    "a forward pass": initialize_from_data,
    "weight_norm": lambda model: nn.utils.parametrizations.weight_norm(model[0]),
}


@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
def test_a_change_after_build_gives_the_same_bits(split, change):
    torch.manual_seed(1)
    wanted = network()
    change(wanted)
    wanted_random_state = torch.get_rng_state()

    torch.manual_seed(1)
    model = gradmesh.build(network)
    change(model)
    initial = building.initial_values_of(model)
    assert_close({name: initial.read(name) for name in initial.parameters}, dict(wanted.named_parameters()), rtol=0, atol=0)
    assert torch.equal(torch.get_rng_state(), wanted_random_state)


def test_only_the_parameters_that_are_written_take_memory(split):
    model = gradmesh.build(network)
    model.append(copy.deepcopy(model).double())
    torch.optim.AdamW(model.parameters())
    assert model[0].weight.abs().max() > 0
    biases = sum(parameter.nbytes for parameter in model.parameters() if parameter.ndim == 1)
    assert building.initial_values_of(model).held_bytes() == biases
    model[0].weight.data.zero_()
    assert building.initial_values_of(model).held_bytes() == biases + model[0].weight.nbytes


def test_a_script_that_holds_much_of_its_module_is_warned(split):
    model = gradmesh.build(lambda: nn.Embedding.from_pretrained(torch.empty(5000, 4000)))
    assert building.initial_values_of(model).warnings("f()") == []
    model.weight.data[0] = 1
    assert "each trainer holds 80 MB" in building.initial_values_of(model).warnings("f()")[0]


def test_a_change_of_shape_in_place_is_refused_by_name(split):
    with pytest.raises(UsageError, match=r"calls unsqueeze_\(\) on a parameter of gradmesh.build"):
        gradmesh.build(network)[0].weight.data.unsqueeze_(0)


@pytest.mark.parametrize("train", [train_sharded, train_staged])
def test_training_starts_from_the_changed_module_and_runs_its_hooks(train):
    def make():
        model = network()
        model[0].weight.register_hook(torch.triu)
        return model

    def build():
        model = gradmesh.build(make)
        nn.init.normal_(model[1].weight, std=0.1)
        model[1].weight.register_hook(torch.tril)
        return model

    def loss_of(model, samples):
        return model(torch.tensor(samples)[:, None] * torch.linspace(-1, 1, WIDTH)).square().mean()

    steps = [[[1, 2], [3]], [[4], [5]]]
    assert_close(train(build, loss_of, steps), train_whole(build, loss_of, steps))
