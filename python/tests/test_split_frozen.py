"""The fingerprints with which a resumed run recognizes its frozen parameters."""

import hashlib
import math

import pytest
import torch
from torch import nn

import gradmesh
from gradmesh_engine.model.frozen import fingerprints, script_fingerprints
from gradmesh_engine.parts import building

# That of training/checkpoint/frozen-values.ts.
TOLERANCE = 2e-4


def numbers_of(tensor):
    return torch.tensor([float(text) for text in fingerprints(["w"], lambda _: tensor)["w"].split()], dtype=torch.float64)


def distance(first, second):
    return float((numbers_of(first) - numbers_of(second)).abs().max() / first.float().norm())


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_one_changed_row_of_a_vocabulary_counts_and_the_last_bits_do_not(dtype):
    weight = torch.randn(50_000, 48, generator=torch.Generator().manual_seed(0))
    assert distance(weight.to(dtype), weight.nextafter(torch.tensor(0.0)).to(dtype)) < TOLERANCE / 4
    changed = weight.clone()
    changed[-1] = -changed[-1]
    assert distance(weight.to(dtype), changed.to(dtype)) > TOLERANCE
    assert distance(weight.to(dtype), weight.flip(0).to(dtype)) > TOLERANCE


@pytest.mark.parametrize(
    "tensor", [torch.tensor(2.0), torch.zeros(0), torch.arange(5), torch.eye(3).to_sparse(), torch.tensor([3j]), torch.tensor([True])]
)
def test_a_fingerprint_starts_with_the_norm_of_any_tensor(tensor):
    assert numbers_of(tensor)[0] == pytest.approx(float(tensor.to_dense().to(torch.complex128).norm()))


def test_the_formula_stays_the_one_that_checkpoints_have_stored():
    values = [index % 7 for index in range(2000)]
    across, down = (hashlib.shake_128(key).digest(3 * 1024) for key in (b"w", b"0"))
    products = [
        sum(value * (-1) ** (across[at % 1024 * 3 + column] + down[at // 1024 * 3 + column]) for at, value in enumerate(values))
        for column in range(3)
    ]
    assert numbers_of(torch.tensor(values)).tolist() == pytest.approx([math.hypot(*values), *products])


def test_the_layers_of_a_deep_model_share_fingerprints_that_notice_their_order():
    names = [f"layers.{index}.{kind}" for index in range(100) for kind in ("weight", "bias")]
    values = dict(zip(names, torch.randn(200, 50, generator=torch.Generator().manual_seed(0)), strict=True))
    before = fingerprints(names, values.get)
    values["layers.1.bias"], values["layers.2.bias"] = values["layers.2.bias"], values["layers.1.bias"]
    after = fingerprints(names, values.get)
    assert list(after) == ["layers.*.weight", "layers.*.bias"]
    assert after["layers.*.weight"] == before["layers.*.weight"]
    assert abs(float(after["layers.*.bias"].split()[1]) - float(before["layers.*.bias"].split()[1])) > TOLERANCE * 5000**0.5


def test_a_script_has_the_same_fingerprints_with_and_without_a_split(monkeypatch):
    def attached():
        torch.manual_seed(1)
        model = gradmesh.build(lambda: nn.Sequential(nn.Linear(160, 160).requires_grad_(False), nn.Linear(160, 1), nn.Linear(1, 1)))
        return [model, torch.optim.SGD(model[:2].parameters()), model[2], nn.Linear(1, 1)]

    whole = script_fingerprints(attached())
    monkeypatch.setattr(building, "defers_in_script", True)
    assert script_fingerprints(attached()) == whole
    assert list(whole) == ["0.weight", "0.bias"]
