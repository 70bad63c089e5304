"""The emulated GPUs compute what the CPU does, refuse what a GPU refuses, and count what a step costs."""

import copy
import io
import os
import subprocess
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from emulated_cuda import machine_or_skip
from torch import nn

from gradmesh_engine.devices.backends import open_backend

OPTIMIZER_SETTINGS = [{"foreach": False}, {"fused": True}]


def train(device: str) -> list[torch.Tensor]:
    results = []
    for settings in OPTIMIZER_SETTINGS:
        torch.manual_seed(0)
        model = nn.Sequential(nn.Conv2d(1, 4, 3), nn.BatchNorm2d(4), nn.Flatten(), nn.LayerNorm(144), nn.Linear(144, 3)).to(device)
        optimizer = torch.optim.AdamW(model.parameters(), **settings)
        for _ in range(3):
            images, labels = torch.randn(5, 1, 8, 8), torch.randint(3, (5,))
            nn.functional.cross_entropy(model(images.to(device)), labels.to(device)).backward()
            optimizer.step()
            optimizer.zero_grad()
        results.append(nn.utils.parameters_to_vector(copy.deepcopy(model).parameters()).detach().cpu())
    return results


def train_on_both() -> tuple[list[torch.Tensor], list[torch.Tensor]]:
    return train("cuda"), train("cpu")


def test_training_gives_the_weights_of_the_cpu(tmp_path: Path) -> None:
    machine = machine_or_skip(tmp_path)
    on_gpu, on_cpu = machine.call(train_on_both)
    torch.testing.assert_close(on_gpu, on_cpu, rtol=0, atol=0)
    (process,) = machine.processes()
    assert len(process.steps) == 12
    assert process.steps[2].uploaded_bytes == 5 * 8 * 8 * 4 + 5 * 8
    assert process.races == []


def behave_like_a_gpu() -> None:
    x = torch.ones(4, 4, device="cuda")
    assert torch.cuda.device_count() == 2
    assert type(x) is torch.Tensor
    assert x.device == torch.device("cuda:0")
    assert torch.ones(1).pin_memory().is_pinned()
    with torch.autocast("cuda", torch.bfloat16):
        assert (x @ x).dtype == torch.bfloat16
    file = io.BytesIO()
    torch.save(x, file)
    assert torch.load(io.BytesIO(file.getvalue())).is_cuda

    with pytest.raises(RuntimeError, match="same device"):
        x + torch.ones(4)
    with pytest.raises(RuntimeError, match="same device"):
        x @ x.to("cuda:1")
    with pytest.raises(TypeError, match="can't convert cuda:0"):
        x.numpy()
    with pytest.raises(RuntimeError, match="invalid device ordinal"):
        torch.empty(1, device="cuda:2")
    with pytest.raises(torch.OutOfMemoryError, match="CUDA out of memory"):
        torch.empty(2**25, device="cuda")

    child = os.fork()
    if child == 0:
        try:
            x + 1
        except RuntimeError as error:
            os._exit(0 if "initialization error" in str(error) else 1)
        os._exit(1)
    assert os.waitpid(child, 0)[1] == 0


def test_the_device_accepts_and_refuses_what_a_gpu_does(tmp_path: Path) -> None:
    machine = machine_or_skip(tmp_path, gpus=2, memory_mib=64)
    machine.call(behave_like_a_gpu)
    listing = subprocess.run(["nvidia-smi", "-L"], env=machine.env, capture_output=True, text=True, check=True)
    assert len(listing.stdout.splitlines()) == 2


def wait_and_race() -> None:
    x = torch.ones(4, 4, device="cuda")
    side = torch.cuda.Stream()
    x.sum().item()
    x.cpu()
    x.to("cpu", non_blocking=True)
    torch.cuda.nvtx.mark("two waits")

    x.add_(1)
    with torch.cuda.stream(side):
        x.sum()
    torch.cuda.synchronize()
    torch.cuda.nvtx.mark("a stream that does not wait")

    x.add_(1)
    side.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(side):
        x.sum()
    torch.cuda.nvtx.mark("a stream that waits")

    del x
    torch.cuda.nvtx.mark("memory that is freed while a stream uses it")


def test_waits_bytes_and_races_are_counted_for_each_step(tmp_path: Path) -> None:
    machine = machine_or_skip(tmp_path)
    machine.call(wait_and_race)
    (process,) = machine.processes()
    copies, unordered, ordered, freed = process.steps
    assert (copies.waits, copies.downloaded_bytes, copies.races) == (2, 2 * 64, [])
    (race,) = unordered.races
    assert race.startswith("sum does not wait for add_ on another stream (tests/test_emulated_cuda.py:")
    assert ordered.races == []
    (race,) = freed.races
    assert race.startswith("freed without record_stream")


def sum_over_ranks(store: str, rank: int) -> list[float]:
    group = dist.ProcessGroupNCCL(dist.FileStore(store, 2), rank, 2)
    values = torch.tensor([1.0, 10.0], device=f"cuda:{rank}") * (rank + 1)
    group.allreduce([values]).wait()
    return values.tolist()


def test_nccl_adds_the_tensors_of_two_processes(tmp_path: Path) -> None:
    machine = machine_or_skip(tmp_path, gpus=2)
    with ThreadPoolExecutor() as pool:
        sums = list(pool.map(lambda rank: machine.call(sum_over_ranks, str(tmp_path / "store"), rank), range(2)))
    assert sums == [[3, 30], [3, 30]]
    assert machine.total().nccl_bytes == 2 * 8


def algorithms_of_groups(folder: str) -> list[str | None]:
    found = []
    for minor in (23, 26):
        torch.cuda.nccl.version = lambda minor=minor: (2, minor, 2)
        open_backend(f"{folder}/{minor}", 0, 1, torch.device("cuda"), timedelta(minutes=1))
        found.append(os.environ.get("NCCL_ALGO"))
    return found


def test_a_group_gathers_without_nvls_if_nccl_can_read_that_setting(tmp_path: Path) -> None:
    assert machine_or_skip(tmp_path).call(algorithms_of_groups, str(tmp_path)) == [None, "allgather:^NVLS;reducescatter:^NVLS"]
