"""A `LocalJob` whose trainers sum their gradients in device groups. It stands for training/collectives/two-level.ts."""

import tempfile

import torch
from local_job import LocalJob, _replies


class GroupJob(LocalJob):
    """`node_size` consecutive trainers form each group, or else all do. The groups sum their buckets after the backward pass."""

    def __init__(self, script, trainers, checkpoint=None, node_size=None, **settings):
        super().__init__(script, trainers, checkpoint, buckets=4, **settings)
        self._node_size, self._members = node_size, []

    def _call(self, call, fields_of=lambda _trainer: {}, **fields):
        for trainer in self.trainers:
            trainer.request("group", call=call, **fields, **fields_of(trainer))
        replies = _replies(self.trainers)
        assert all("value" in reply for reply in replies), replies
        return [reply["value"] for reply in replies]

    def _form_groups(self):
        self._members = list(self.trainers)
        size = self._node_size or len(self.trainers)
        folders = [tempfile.mkdtemp(dir=self.folder) for _ in self.trainers]
        places = {trainer: {"rank": rank % size, "folder": folders[rank // size]} for rank, trainer in enumerate(self.trainers)}
        self._buckets = self._call("probe")[0]["buckets"]
        self._call("close")
        opened = self._call("open", places.get, size=size, timeoutMs=60000, known=[1.0])
        assert all(group["sum"] == [size] for group in opened)

    def _compute(self, added=None):
        if self._members != self.trainers:
            self._form_groups()
        if self.compares_trainers and any(trainer.is_new for trainer in self.trainers):
            self.probes.append(self.probe())
        earlier = len(self.notices)
        for rank, trainer in enumerate(self.trainers):
            fields = {"keepGradients": True, "reportsBuckets": True, "allreduce": True, "replicas": len(self.trainers)}
            trainer.request("step", batch=self._batch(rank), index=0, pieces=1, isMain=rank == 0, **fields)
        _replies(self.trainers)
        if ("ready", self._buckets[0][1]) in self.notices[earlier:]:
            self.withdrawals += 1
            self._members = []
            self._compute()

    def _sum(self):
        arenas = [trainer.gradients.values for trainer in self.trainers]
        tail = sum(arena[-4:] for arena in arenas)
        for arena in arenas:
            arena[-4:] = tail
        if self._node_size is None:
            self._call("allreduce", buckets=self._buckets)
            return "device"
        self._call("reduceScatter", buckets=self._buckets, dividesBuckets=True)
        for rank in range(self._node_size):
            owners = arenas[rank :: self._node_size]
            total = torch.stack(owners).sum(0)
            for arena in owners:
                arena[:-4] = total[:-4]
        self._call("allGather", buckets=self._buckets)
        return "device"
