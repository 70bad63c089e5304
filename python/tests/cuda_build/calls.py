"""Makes the engine's calls that only a CUDA build has, as rank 0 of 2. Values mean nothing, because no kernel runs."""

import os
import sys
import types

import torch
from torch import nn

from gradmesh_engine.devices.device_group import DeviceGroup
from gradmesh_engine.devices.digest import digest_of
from gradmesh_engine.devices.mixed_array import MixedArray
from gradmesh_engine.devices.transfers import Transfers, Upload
from gradmesh_engine.node.protocol import Group, Join
from gradmesh_engine.parts.fsdp import ShardDriver
from gradmesh_engine.parts.link import Link, Packet
from gradmesh_engine.parts.proposals import Proposals
from gradmesh_engine.parts.split import sharded_pieces

DEVICE, FOLDER = torch.device("cuda"), sys.argv[1]


class Scale(nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.ones(8))

    def forward(self, inputs):
        return inputs * self.weight


def sum_in_groups():
    own, host = torch.zeros(101, device=DEVICE), torch.zeros(101)
    group = DeviceGroup(DEVICE, Transfers(DEVICE, print), [90, 40, 0], lambda: (MixedArray.of(own), host))

    def call(name, **fields):
        reply = group.handle(Group(message={}, call=name, **fields))
        assert "problem" not in reply, (name, reply)
        return reply["value"]

    opening = {"rank": 0, "size": 2, "timeout_ms": 60000, "folder": FOLDER, "known": [1.0] * 61}
    assert call("probe")["library"] == "nccl"
    call("open", **opening)
    for name in ("allreduce", "reduceScatter", "allGather", "close"):
        call(name)
    call("open", **opening, invitation=call("invite"), abort_file=os.path.join(FOLDER, "abort"))
    call("allreduce")
    call("close")


def copy_and_hash():
    transfers, own, host = Transfers(DEVICE, print), torch.zeros(101, device=DEVICE), torch.zeros(101)
    transfers.pin(host)
    with transfers.overlapping():
        transfers.download([(host, own)], lambda: None)
        transfers.read([own[0]], lambda values: None)
    assert Upload([host], DEVICE, torch.cuda.Stream(DEVICE)).take()[0].is_cuda
    digest_of([own, own.bfloat16()])
    sent = []
    link = Link(types.SimpleNamespace(send=lambda _, data, _wait: sent.append(bytes(data)), receive=lambda _: sent.pop()), DEVICE)
    link.send(1, Packet({}, [own]))
    link.receive(1).tensors[0].to(DEVICE, non_blocking=True)


def train_shard():
    # There is no other part to agree with.
    Proposals.connect = lambda *_: None
    driver = ShardDriver(types.SimpleNamespace(index=0, count=2, gather=lambda data: [data, data]), DEVICE)
    model = nn.Sequential(Scale(), Scale(), Scale())
    driver.shard(model, sharded_pieces(model, 0, 2), lambda piece: torch.ones(piece.shape, device=DEVICE), keeps_root=True)
    for spans_nodes in (False, True):
        driver.join(Join(message={}, generation_file=FOLDER, folder=FOLDER, spans_nodes=spans_nodes))
        with driver.group.computing():
            model(torch.ones(2, 8, device=DEVICE)).sum().backward()
            driver.end_backward()
    assert model[0].weight.full_tensor().shape == (8,)
    torch.optim.AdamW(model.parameters()).step()


for check in (sum_in_groups, copy_and_hash, train_shard):
    check()
    print(check.__name__, flush=True)
os._exit(0)
