"""The comparison of files in `mesh verify` ignores what differs between any two runs, and nothing else."""

import argparse
import json

import pytest
import torch

from gradmesh_engine.model.state_dict import save_weights
from gradmesh_engine.verify.files import file_differences
from gradmesh_engine.verify.values import agree, leaves
from gradmesh_engine.verify.variables import unattached_values


def differences(tmp_path, name, first, second):
    for run, content in (("a", first), ("b", second)):
        path = tmp_path / run / "project-files" / name
        path.parent.mkdir(parents=True)
        if isinstance(content, torch.nn.Module):
            save_weights(content, str(path), {"run": run})
        elif isinstance(content, str | bytes):
            path.write_bytes(content.encode() if isinstance(content, str) else content)
        elif content is not None:
            torch.save(content, path)
    return file_differences(tmp_path / "a", tmp_path / "b", 1e-4)[0]


def linear(bias):
    torch.manual_seed(0)
    layer = torch.nn.Linear(4, 40)
    layer.bias.data[-1] = bias
    return layer


@pytest.mark.parametrize(
    ("name", "first", "second"),
    [
        ("results.json", json.dumps({"loss": 0.5, "train_runtime": 3.1}), json.dumps({"loss": 0.5000001, "train_runtime": 9})),
        ("history.csv", "\ufeffepoch,seconds,loss\r\n1,3.2,0.5\r\n", "epoch,seconds,loss\n1,7.9,0.5000001\n"),
        ("notes.txt", "2026-01-02 10:00:01 loss 0.5 in 3.2 s, time: 4\n", "2026-01-02 10:00:59 loss 0.5000001 in 11.0 s, time: 9\n"),
        ("last.ckpt", {"folder": "/a/b", "weight": torch.ones(30)}, {"folder": "/c", "weight": torch.ones(30)}),
        ("state.pt", {"history": '[{"eval_runtime": 1}]'}, {"history": '[{"eval_runtime": 2}]'}),
        ("arguments.bin", argparse.Namespace(folder="a"), argparse.Namespace(folder="b")),
        ("model.safetensors", linear(1), linear(1)),
        ("runs/events.out.tfevents.1", b"\xff", None),
    ],
)
def test_times_paths_and_rounding_errors_do_not_count(tmp_path, name, first, second):
    assert differences(tmp_path, name, first, second) == []


@pytest.mark.parametrize(
    ("name", "first", "second", "how"),
    [
        ("results.json", '{"seen": 100000}', '{"seen": 100001}', "seen is 100001 instead of 100000"),
        ("broken.json", '{"a": 1}', "{", "has other bytes"),
        ("history.csv", "epoch,loss\n1,0.5\n", "epoch,loss\n1,0.6\n", "column 2 of row 2 is 0.6 instead of 0.5"),
        ("notes.txt", "one\ntwo\n", "one\n", "line 2 is missing"),
        ("model.safetensors", linear(1), linear(1.0001), "bias differs by"),
        ("whole.pt", [linear(1)], [linear(2)], "the hash of"),
        ("picture.png", b"\x89a", b"\x89b", "has other bytes"),
        ("step-3.pt", {}, None, "is missing"),
    ],
)
def test_other_values_are_named(tmp_path, name, first, second, how):
    ((found, words),) = differences(tmp_path, name, first, second)
    assert found == name
    assert how in words


@pytest.mark.parametrize("index", [0, 50_000, 99_999])
def test_every_element_of_a_large_tensor_counts(index):
    torch.manual_seed(0)
    weights = torch.randn(100_000)
    ((_, before),) = leaves("", weights)
    weights[index] += 0.1
    ((_, after),) = leaves("", weights)
    assert not agree(before, after, 1e-5)


def test_a_mapping_that_computes_its_items_is_not_read():
    transformers = pytest.importorskip("transformers")
    assert unattached_values({"classes": transformers.MODEL_MAPPING, "counts": {"seen": 3}}, []) == {"counts['seen']": 3}
