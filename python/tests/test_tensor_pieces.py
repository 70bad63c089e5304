"""The pieces of a result make up the same files as whole writes, and equal tensors take space once."""

import hashlib
import json

import pytest
import torch
from safetensors.torch import save_file

from gradmesh_engine.model import tensor_pieces
from gradmesh_engine.model.state_dict import save_tensors
from gradmesh_engine.model.tensor_pieces import TensorPieces

MB = 2**20


@pytest.fixture(autouse=True)
def new_process():
    tensor_pieces._added.clear()


def state(seed):
    """Returns the tensors of a model with a tied, frozen base, and the names of the frozen ones."""
    torch.manual_seed(0)
    frozen = {f"base.{i}": torch.randn(MB) for i in range(5)} | {"base.half": torch.randn(300, 301).bfloat16().t()}
    frozen["tied"] = frozen["base.0"]
    torch.manual_seed(seed)
    frozen["random_head"] = torch.randn(10).bfloat16()
    odd = {"count": torch.tensor(seed), "empty": torch.empty(0, 3), "mask": torch.rand(7) > 0.5, "column": torch.randn(3, 4)[:1, 1]}
    return {"adapter": torch.randn(MB // 16), **frozen, **odd}, set(frozen)


def store(folder, seed):
    pieces = TensorPieces(str(folder))
    tensors, frozen = state(seed)
    pieces.add("model.safetensors", tensors, {"job": folder.name}, frozen)
    return pieces, tensors


def finish(pieces):
    names = pieces.finish()
    tensor_pieces._added.clear()
    return names


def assembled(folder, name):
    [index] = folder.glob(f"tensors/{name}.*")
    pieces = {path.name: path.read_bytes() for path in (folder / "tensors").iterdir() if path.is_file() and "." not in path.name}
    assert all(key.endswith(hashlib.sha256(content).hexdigest()) for key, content in pieces.items())
    extents = json.loads(index.read_text())["extents"]
    content = b"".join(pieces[piece.removeprefix("tensors/")][offset : offset + size] for piece, offset, size in extents)
    assert index.name.endswith(f".{len(content)}.{hashlib.sha256(content).hexdigest()}")
    return content


def used(folder):
    return sum({path.stat().st_ino: path.stat().st_size for path in folder.rglob("*") if path.is_file()}.values())


def test_a_second_run_adds_only_what_differs_and_has_the_bytes_of_a_whole_file(tmp_path):
    jobs, sizes = tmp_path / "jobs", []
    for seed in [1, 2]:
        pieces, tensors = store(jobs / f"job{seed}", seed)
        finish(pieces)
        save_tensors(tensors, str(tmp_path / "whole"), {"job": f"job{seed}"})
        assert assembled(jobs / f"job{seed}", "model.safetensors") == (tmp_path / "whole").read_bytes()
        sizes.append(used(jobs))
    assert 20 * MB < sizes[0] < 21 * MB, "the tied tensor is stored once"
    assert sizes[1] - sizes[0] < MB / 2


@pytest.mark.parametrize("is_tied", [False, True])
def test_a_model_without_frozen_tensors_is_one_piece(tmp_path, is_tied):
    first = torch.randn(MB)
    tensors = {"first": first, "second": first if is_tied else first + 1, "bias": torch.randn(3)}
    pieces = TensorPieces(str(tmp_path / "job"))
    pieces.add("model.safetensors", tensors, {}, set())
    save_tensors(tensors, str(tmp_path / "whole"), {})
    assert assembled(tmp_path / "job", "model.safetensors") == (tmp_path / "whole").read_bytes()
    assert len(pieces.finish()) == 2


def test_a_damaged_piece_of_another_job_is_not_used(tmp_path):
    for name in finish(store(tmp_path / "first", 1)[0]):
        with open(tmp_path / "first" / name, "r+b") as file:
            file.write(b"damage")
    finish(store(tmp_path / "second", 1)[0])
    assert assembled(tmp_path / "second", "model.safetensors")


def test_the_file_of_a_library_shares_the_tensors_of_the_model(tmp_path):
    pieces, tensors = store(tmp_path / "job", 1)
    before = used(tmp_path)
    saved = {f"renamed.{name}": tensor.clone(memory_format=torch.contiguous_format) for name, tensor in tensors.items()}
    # A sample of its bytes would take this tensor for the model's.
    saved["renamed.base.3"][1] += 1
    path = tmp_path / "job/pretrained/model.safetensors"
    path.parent.mkdir()
    save_file(saved, path)
    expected = path.read_bytes()
    assert pieces.replace("pretrained/model.safetensors")
    assert assembled(tmp_path / "job", "pretrained/model.safetensors") == expected
    assert 4 * MB < used(tmp_path) - before < 4.1 * MB


def test_a_result_that_is_saved_again_leaves_nothing_of_the_first(tmp_path):
    store(tmp_path / "job", 1)[0].finish()
    names = store(tmp_path / "job", 2)[0].finish()
    assert sorted(names) == sorted(f"tensors/{path.name}" for path in (tmp_path / "job/tensors").iterdir())
    assert assembled(tmp_path / "job", "model.safetensors")


def test_only_the_tensors_that_differ_from_the_checkpoint_are_written(tmp_path):
    tensors = {"same": torch.randn(MB), "changed": torch.randn(MB // 4), "bias": torch.randn(3)}
    save_file(tensors | {"@optimizer": torch.randn(MB)}, tmp_path / "checkpoint")
    # A sample of its bytes would take this tensor for the checkpoint's.
    tensors["changed"][1] += 1
    pieces = TensorPieces(str(tmp_path / "job"), str(tmp_path / "checkpoint"))
    pieces.add("model.safetensors", tensors, {}, set())
    _, index = pieces.finish()
    assert MB < used(tmp_path / "job") < 1.01 * MB
    assert not (tmp_path / "job" / index).exists(), "a node must not offer the index before the trainer has completed it"

    extents = json.loads((tmp_path / f"job/{index}.part").read_text())["extents"]
    files = {piece: (tmp_path / (piece if piece == "checkpoint" else f"job/{piece}")).read_bytes() for piece, _, _ in extents}
    save_tensors(tensors, str(tmp_path / "whole"), {})
    assert b"".join(files[piece][offset : offset + size] for piece, offset, size in extents) == (tmp_path / "whole").read_bytes()
