# also runs in: gpu
"""A script on emulated GPUs needs no more than it does under DistributedDataParallel, which runs here as the reference."""

import os
import tempfile
from functools import partial

import pytest
import torch
import torch._dynamo  # Each forked trainer would otherwise import it.
import torch.distributed as dist
from emulated_cuda import machine_or_skip
from emulated_cuda.counts import take_logs
from group_job import GroupJob
from local_job import LocalJob
from split_replica import on_parts
from torch import nn
from torch.utils.data import DataLoader

import gradmesh
from gradmesh_engine.devices import chunks, digest

WIDTH, ROWS, BATCH, MICRO_BATCH, STEPS = 192, 2048, 12, 2, 12
# The chunks are scaled down with the model. A copy of its gradients has 1 MB in bfloat16, and its embedding has most of that.
CHUNK_VALUES = 2**14
ALLOWANCE_BYTES = 160_000
KINDS = ("float32", "bfloat16", "lora")
PATHS = ("host", "group", "nodes")
CASES = [(kind, path) for kind in KINDS for path in PATHS] if os.environ.get("GRADMESH_TEST_ALL_CASES") else [("bfloat16", "group")]


class Model(nn.Module):
    """Its adapter is always in float32. With "lora", the rest is frozen, although the optimizer has it."""

    def __init__(self, kind):
        super().__init__()
        dtype = torch.float32 if kind == "float32" else torch.bfloat16
        self.table = nn.Embedding(ROWS, WIDTH, dtype=dtype)
        self.first = nn.Linear(WIDTH, WIDTH, dtype=dtype)
        self.adapter = nn.Sequential(nn.Linear(WIDTH, 2, bias=False), nn.Linear(2, WIDTH, bias=False))
        self.rest = nn.Sequential(*(nn.Linear(WIDTH, WIDTH, dtype=dtype, bias=False) for _ in range(2)))
        self.requires_grad_(kind != "lora")
        self.adapter.requires_grad_(True)

    def forward(self, tokens):
        hidden = self.table(tokens)
        hidden = self.first(hidden) + self.adapter(hidden.float()).to(hidden.dtype)
        return (self.rest(hidden).float() - 1).square().mean()


def build(kind):
    torch.manual_seed(0)
    model = Model(kind).cuda()
    # With so large an epsilon, an update shows the size of its gradient.
    optimizer = torch.optim.AdamW(model.parameters(), 0.03, eps=0.01, weight_decay=0, fused=True)
    return model, optimizer, DataLoader(torch.arange(BATCH * STEPS) * 97 % ROWS, BATCH)


def weights_of(model):
    return torch.cat([parameter.detach().cpu().float().flatten() for parameter in model.parameters()])


def with_ddp(kind, _peers):
    """A rank's memory and the sizes of its collectives do not depend on the number of ranks."""
    with tempfile.TemporaryDirectory() as folder:
        dist.init_process_group("nccl", f"file://{folder}/store", rank=0, world_size=1)
        model, optimizer, loader = build(kind)
        initial, wrapped = weights_of(model), nn.parallel.DistributedDataParallel(model)
        torch.cuda.reset_peak_memory_stats()
        for batch in loader:
            # Accumulating would add the temporary gradient of the embedding to the reference.
            wrapped(batch.cuda(non_blocking=True)).backward()
            optimizer.step()
            optimizer.zero_grad()
        return initial, weights_of(model)


def script(kind):
    model, optimizer, loader = build(kind)
    job = gradmesh.attach(model, optimizer)
    for _ in job.epochs(1):
        for step in job.steps(loader, MICRO_BATCH):
            for tokens in step:
                model(tokens.cuda(non_blocking=True)).backward()
            optimizer.step()
            optimizer.zero_grad()
    return weights_of(model)


def through_churn(kind, path):
    """One trainer starts, and several resume within the epoch. They repair their states, and one is replaced in the middle of a step."""
    with LocalJob(partial(script, kind), 1) as job:
        checkpoint = job.run(2).checkpoint()
    start = {"host": LocalJob, "group": GroupJob, "nodes": partial(GroupJob, node_size=2)}[path]
    with start(partial(script, kind), 4 if path == "nodes" else 2, checkpoint) as job:
        job.compares_trainers = True
        job.return_to(job.run(1).checkpoint())
        job.run(1).kill(1)
        job.join()
        assert job.run(1).have_equal_states()
        job.run(1)
        assert job.have_equal_states()
        return job.finish(), job.warnings


def measure(cases):
    torch.set_num_threads(1)
    chunks.CHUNK_VALUES, digest._CHUNK = CHUNK_VALUES, CHUNK_VALUES // 4
    references = {kind: (*on_parts(1, partial(with_ddp, kind))[0], *take_logs()) for kind in dict(cases)}
    return {(kind, path): (references[kind], through_churn(kind, path), take_logs()) for kind, path in cases}


@pytest.fixture(scope="module")
def measured(tmp_path_factory):
    return machine_or_skip(tmp_path_factory.mktemp("gpus")).call(measure, CASES, timeout_seconds=900)


@pytest.mark.parametrize(("kind", "path"), CASES)
def test_a_script_keeps_to_the_budgets_of_ddp(measured, kind, path):
    (initial, expected, ddp), (weights, warnings), logs = measured[kind, path]
    steady = max(logs, key=lambda log: len(log.steps)).steps[-1]
    error = float((weights - expected).norm() / (expected - initial).norm())
    peak = max(log.peak_bytes for log in logs)
    print(f"{kind} {path}: {peak} of {ddp.peak_bytes} bytes, NCCL {steady.nccl_bytes} of {ddp.steps[-1].nccl_bytes}, error {error:.2g}")

    assert warnings == []
    assert [race for log in logs for race in log.races] == []
    assert error < (1e-4 if kind == "float32" else 0.05)
    assert peak <= ddp.peak_bytes + ALLOWANCE_BYTES
    # An allreduce consists of a reduce-scatter and an all-gather, which run apart between nodes. Each parameter has a count of its uses.
    halves = 2 if path == "nodes" else 1
    assert steady.nccl_bytes / halves <= ddp.steps[-1].nccl_bytes + 4 * len(list(Model(kind).parameters()))
    assert len(steady.stalls) <= len(ddp.steps[-1].stalls) + 1 + halves, steady.stalls
