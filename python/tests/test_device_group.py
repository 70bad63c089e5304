"""Groups that span nodes, buckets that are divided among the members, and the hash that replicas on GPUs compare."""

import os
import threading
from pathlib import Path

import pytest
import torch
from emulated_cuda import machine_or_skip
from split_replica import on_parts

from gradmesh_engine.devices.backends import ADDRESS_VARIABLE
from gradmesh_engine.devices.device_group import DeviceGroup
from gradmesh_engine.devices.digest import digest_of
from gradmesh_engine.devices.mixed_array import MixedArray
from gradmesh_engine.devices.transfers import Transfers
from gradmesh_engine.node.protocol import Group

BUCKETS = [(40, 90), (0, 40), (90, 101)]


def gradients_of(rank):
    return torch.arange(101.0) * 10**rank


class Member:
    def __init__(self, peers, device, spans_nodes):
        os.environ[ADDRESS_VARIABLE] = "127.0.0.1"
        self.own, self.host = gradients_of(peers.index).to(device), torch.zeros(101)
        self._group = DeviceGroup(device, Transfers(device, print), [90, 40, 0], lambda: (MixedArray.of(self.own), self.host))
        self.abort_file = Path(peers.folder, f"abort-{peers.index}")
        opening = {"rank": peers.index, "size": peers.count, "folder": peers.folder, "timeout_ms": 60000, "known": [1.0]}
        if spans_nodes:
            invitation = self.call("invite")["value"] if peers.index == 0 else ""
            opening |= {"invitation": peers.gather(invitation.encode())[0].decode(), "abort_file": str(self.abort_file)}
        assert self.call("open", **opening)["value"]["sum"] == [peers.count]

    def call(self, name, **fields):
        return self._group.handle(Group(message={}, call=name, **fields))


def sum_and_abort(device_type):
    def member(peers):
        own = Member(peers, torch.device(device_type), spans_nodes=True)
        own.call("allreduce", buckets=BUCKETS)
        summed = own.own.cpu().clone()
        if peers.index == 2:
            # A machine that has lost its power closes no connection, and takes part in nothing.
            return summed, None, None
        threading.Timer(0.3, own.abort_file.touch).start()
        return summed, own.call("allreduce"), own.call("close")

    return on_parts(3, member)


@pytest.mark.parametrize("device_type", ["cpu", "cuda"])
def test_a_group_that_spans_nodes_sums_and_is_aborted_when_a_member_is_silent(tmp_path, device_type):
    results = sum_and_abort("cpu") if device_type == "cpu" else machine_or_skip(tmp_path).call(sum_and_abort, "cuda")
    for summed, _, _ in results:
        assert torch.equal(summed, torch.arange(101.0) * 111)
    for _, aborted, closed in results[:2]:
        assert "aborted" in aborted["problem"]
        assert closed == {"value": None}


def test_each_member_gets_its_share_of_each_bucket():
    def member(peers):
        own = Member(peers, torch.device("cpu"), spans_nodes=False)
        own.call("reduceScatter", buckets=BUCKETS[:1], is_last=False, divides_buckets=True)
        early = own.host.nonzero().flatten().tolist()
        own.call("reduceScatter", buckets=BUCKETS[1:], divides_buckets=True)
        # This stands for the sum with other nodes.
        own.host *= 2
        own.call("upload", buckets=BUCKETS[:1])
        own.host[slice(*BUCKETS[0])] = torch.nan
        own.call("allGather", buckets=BUCKETS)
        return early, own.own

    (first, gathered), (second, _) = on_parts(2, member)
    assert (first, second) == (list(range(40, 65)), list(range(65, 90)))
    assert torch.equal(gathered, torch.arange(101.0) * 22)


def test_the_hash_notices_a_single_bit_a_swap_and_changes_that_cancel():
    values = torch.randn(3_000_000, generator=torch.Generator().manual_seed(0))
    flipped, swapped, cancelling = values.clone(), values.clone(), values.clone()
    flipped.view(torch.int32)[2_500_000] ^= 1
    swapped[[5, 6]] = values[[6, 5]]
    cancelling.view(torch.int32)[7:10] += torch.tensor([1, -2, 1], dtype=torch.int32)
    assert len({digest_of([tensor]) for tensor in (values, flipped, swapped, cancelling)} | {digest_of([values], b"text")}) == 5
    assert digest_of([values[:9].view(3, 3).T]) == digest_of([values[:9].view(3, 3).T.contiguous()])
