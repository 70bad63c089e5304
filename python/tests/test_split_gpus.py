"""The FSDP2 driver on emulated GPUs, where its collectives run on other streams than the model."""

import torch
from emulated_cuda import machine_or_skip
from split_replica import on_parts
from test_split_layers import STEPS, VisionLanguage, loss_of
from torch.testing import assert_close

from gradmesh_engine.parts.fsdp import ShardDriver
from gradmesh_engine.parts.split import sharded_pieces


def build():
    torch.manual_seed(1)
    return VisionLanguage()


def summed_gradients(peers):
    """Returns this part's rows of the gradients of all steps."""
    device = torch.device("cuda", peers.index)
    torch.cuda.set_device(device)
    model = build()
    pieces = sharded_pieces(model, peers.index, peers.count)
    sums = {piece.name: torch.zeros(piece.shape, device=device) for piece in pieces}
    driver = ShardDriver(peers, device, lambda piece, rows: sums[piece.name].add_(rows))
    driver.shard(model, pieces, lambda piece: piece.parameter.detach()[piece.rows].to(device), keeps_root=True)
    driver.join(peers.join_request)
    for step in STEPS:
        with driver.group.computing():
            loss_of(model, step[peers.index]).backward()
            driver.end_micro_batch()
        torch.cuda.nvtx.mark("")
    return {name: rows.cpu() for name, rows in sums.items()}


def on_two_gpus():
    return on_parts(2, summed_gradients)


def test_shards_that_call_different_blocks_sum_their_gradients_without_a_race(tmp_path):
    machine = machine_or_skip(tmp_path, gpus=2)
    first, second = machine.call(on_two_gpus)
    model = build()
    for step in STEPS:
        for samples in step:
            loss_of(model, samples).backward()
    assert_close({name: torch.cat([first[name], second[name]]) for name in first}, {name: p.grad for name, p in model.named_parameters()})
    assert machine.total().nccl_bytes > 0
    assert [race for process in machine.processes() for race in process.races] == []
