"""Plays the trainers of a script's job in one process, without a mesh.

Each script is a function in a fork of this process, which has imported PyTorch already, so a job starts in milliseconds. The scripts run
the engine's real code, over its real channel and shared memory. This file stands for the TypeScript side: it divides the steps, sums the
gradients, and copies the state to a trainer that joins.
"""

import atexit
import gc
import json
import os
import select
import signal
import socket
import struct
import sys
import tempfile
import time
import traceback
import uuid
from pathlib import Path

import torch

from gradmesh_engine.errors import log_to_node
from gradmesh_engine.node.channel import Channel, shared_tensor
from gradmesh_engine.script import main
from gradmesh_engine.script.requests import RESTART_VARIABLE

_LIMIT_SECONDS = 120
# In a forked process: the script.
script = None


class ScriptError(Exception):
    """A script has failed. The message is the one that the user would see."""


class Arena:
    def __init__(self, length):
        self._file = tempfile.TemporaryFile()  # noqa: SIM115
        self._file.truncate(4 * length + 4)
        descriptor = self._file.fileno()
        self.place = dict(id=uuid.uuid4().hex, pid=os.getpid(), descriptor=descriptor, bytes=4 * length + 4, byteOffset=0, length=length)
        self.values = shared_tensor(self.place)

    @classmethod
    def holding(cls, values):
        arena = cls(len(values))
        arena.values.copy_(values)
        return arena


class Trainer:
    """One script, and its arenas."""

    def __init__(self, job, **settings):
        self._job = job
        self._socket, self._other_end = socket.socketpair()
        self._pid = None
        self.stale = ["parameters", "optimizer"]
        self._fork([])
        self.send("open", **job.settings | settings)

    def start(self, description):
        self.description = description
        floats = sum(tensor["size"] for part in ("parameters", "statistics") for tensor in description[part])
        self.parameters, self.gradients, self.optimizer = Arena(floats), Arena(floats + 4), Arena(0)
        self.send("start", parameters=self.parameters.place, gradients=self.gradients.place, optimizer=self.optimizer.place)

    def load(self, state):
        self.parameters.values.copy_(state["parameters"])
        self.optimizer, self.stale = Arena.holding(state["optimizer"]), ["parameters", "optimizer"]

    def request(self, method, **fields):
        stale, self.stale = self.stale, []
        self.send(method, stale=stale, optimizer=self.optimizer.place, **fields)

    def send(self, method, **fields):
        self._write({"type": "call", "id": 1, "method": method, "argument": fields})

    def answer(self, payload):
        self._write({"type": "reply", "id": 0, "value": None}, payload)

    def next_event(self):
        """Returns the reply as a dictionary, or the vector of an allreduce."""
        while True:
            message, payload = self._read()
            method, argument = message.get("method"), message.get("argument")
            if message["type"] == "reply":
                return message["value"]
            if message["type"] == "failed":
                raise ScriptError("\n".join([message["error"]["message"], message["error"].get("traceback", "")]).strip())
            if method == "allreduce":
                return torch.frombuffer(bytearray(payload), dtype=torch.float64)
            if method == "resize":
                self.optimizer = Arena(argument["floats"])
                self.answer(json.dumps(self.optimizer.place).encode())
            elif method == "agree":
                self.answer(json.dumps(self._job.agree(**argument)).encode())
            elif method == "restart":
                self._job.restarts += 1
                self.kill()
                self._fork(argument)
            else:
                self._job.notices.append((method, argument))

    def kill(self):
        if self._pid is not None:
            os.killpg(self._pid, signal.SIGKILL)
            os.waitpid(self._pid, 0)
        self._pid = None

    def _fork(self, received):
        sys.stdout.flush()
        self._pid = os.fork()
        if self._pid > 0:
            return os.setpgid(self._pid, self._pid)
        try:
            self._run_script(received)
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(1)

    def _run_script(self, received):
        global script
        script = self._job.script
        # The engine looks through all objects that are not frozen, which would copy the memory of this process.
        gc.freeze()
        gc.freeze = gc.unfreeze = lambda: None
        # The engine runs the exit handlers, and those of this process would delete its temporary folders.
        atexit._clear()
        channel = Channel(self._other_end.fileno(), self._other_end.fileno())
        log_to_node(channel.notify)

        def restart(_program, _arguments, environment):
            with open(int(environment[RESTART_VARIABLE]), "rb") as file:
                file.seek(0)
                channel.notify("restart", json.load(file))
            time.sleep(_LIMIT_SECONDS)

        os.execve = restart
        os.chdir(self._job.folder)
        main.run_script(channel, received or [channel.receive_request()])

    def _write(self, message, payload=b""):
        text = json.dumps(message).encode()
        self._socket.sendall(struct.pack("<II", len(text), len(payload)) + text + payload)

    def _read(self):
        deadline = time.monotonic() + _LIMIT_SECONDS
        while not select.select([self._socket], [], [], 0.2)[0]:
            assert os.waitid(os.P_PID, self._pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None, "the script's process has died"
            assert time.monotonic() < deadline, "the script hangs"
        lengths = struct.unpack("<II", self._socket.recv(8, socket.MSG_WAITALL))
        text, payload = (self._socket.recv(length, socket.MSG_WAITALL) if length else b"" for length in lengths)
        return json.loads(text), payload


class LocalJob:
    """A synchronous job. Use it in a `with` statement.

    Args:
        script: A function that calls `gradmesh.attach`. `finish` returns its result.
        checkpoint: The result of `checkpoint`, to resume from.
        settings: Fields of the request `open`, such as `ranks`.
    """

    # Whether the sums between two steps fail, as they do when the group changes.
    interrupts_sums = False

    def __init__(self, script, trainers=1, checkpoint=None, **settings):
        self._temporary = tempfile.TemporaryDirectory()
        self.script, self.folder = script, Path(self._temporary.name)
        source = self.folder / "model/source"
        source.mkdir(parents=True)
        saving = f"torch.save(local_job.script(), {str(self.folder / 'result.pt')!r})"
        (source / "train.py").write_text(f"import torch, local_job\n{saving}\n")
        self.settings = dict(source=str(source), file="train.py", scriptArgs=[], logEvery=1) | settings
        self.notices, self.restarts, self.losses, self._findings = [], 0, [], {}
        self.step, self.epoch, self.position = (0, 0, 0) if checkpoint is None else checkpoint["progress"]
        self.trainers = []
        self._initial = (trainers, checkpoint)

    def __enter__(self):
        try:
            self._check(*self._initial)
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_):
        for trainer in self.trainers:
            trainer.kill()
        self._temporary.cleanup()

    @property
    def warnings(self):
        return [*self.loop["notes"], *(text for method, text in self.notices if method == "warn")]

    @property
    def is_finished(self):
        limits = self.loop["data"]["script"]
        steps = self.step - self.decisions["emptySteps"]
        return self.epoch >= limits["epochs"] or steps == limits["maxSteps"] or self.decisions["hasStopped"]

    def agree(self, name, value):
        is_first = value is not None and name not in self._findings
        if is_first:
            self._findings[name] = value
        return {"value": self._findings.get(name), "isFirst": is_first}

    def join(self):
        """Adds a trainer, which gets the state of the first one."""
        state = self.checkpoint()
        (trainer,) = self._open(1, findings=self.loop["findings"])
        trainer.load(state)

    def kill(self, index=0):
        """Ends a trainer in the middle of a step, which the others then compute again."""
        self._compute()
        self.trainers.pop(index).kill()

    def checkpoint(self):
        first = self.trainers[0]
        self._store([first])
        progress = (self.step, self.epoch, self.position)
        return {"parameters": first.parameters.values.clone(), "optimizer": first.optimizer.values.clone(), "progress": progress}

    def return_to(self, checkpoint):
        self.step, self.epoch, self.position = checkpoint["progress"]
        for trainer in self.trainers:
            trainer.load(checkpoint)

    def have_equal_states(self):
        self._store(self.trainers)
        states = [torch.cat([trainer.parameters.values, trainer.optimizer.values]) for trainer in self.trainers]
        return all(torch.equal(state, states[0]) for state in states)

    def run(self, steps=None):
        """Takes some steps, or all that remain."""
        last = None if steps is None else self.step + steps
        while not self.is_finished and self.step != last:
            self._compute()
            self._update()
        return self

    def finish(self):
        """Takes the remaining steps, and returns what the script returns on the first trainer."""
        self.run()
        first = self.trainers[0]
        self._store([first])
        first.request("export", path=str(self.folder / "model.safetensors"), metadata={}, parameters=first.parameters.place)
        _replies([first])
        return torch.load(self.folder / "result.pt", weights_only=False)

    def _check(self, count, checkpoint):
        trainers = self._open(count)
        for trainer in trainers:
            if checkpoint is not None:
                trainer.load(checkpoint)
            trainer.request("describe")
        self.loop = _replies(trainers)[0]
        self._store(trainers)
        if not self.have_equal_states():
            state = self.checkpoint()
            for trainer in trainers[1:]:
                trainer.load(state)
        for trainer in trainers:
            trainer.request("locate")
        self._follow(_replies(trainers)[0]["decisions"])

    def _follow(self, decisions):
        self.decisions = decisions
        if decisions["epoch"] > self.epoch:
            self.epoch, self.position = decisions["epoch"], 0

    def _open(self, count, **settings):
        trainers = [Trainer(self, **settings) for _ in range(count)]
        self.trainers += trainers
        for trainer, description in zip(trainers, _replies(trainers), strict=True):
            trainer.start(description)
        _replies(trainers)
        return trainers

    def _store(self, trainers):
        for arena in ("parameters", "optimizer"):
            for trainer in trainers:
                trainer.request("download", arena=arena)
            _replies(trainers)

    def _share(self, position, rank):
        size = min(self.loop["data"]["script"]["batchSize"], self.loop["data"]["count"] - position)
        return [position + size * edge // len(self.trainers) for edge in (rank, rank + 1)]

    def _compute(self):
        working, data = [], self.loop["data"]
        for rank, trainer in enumerate(self.trainers):
            first, *later = (self._share(start, rank) for start in range(self.position, data["count"], data["script"]["batchSize"]))
            if first[0] == first[1]:
                trainer.gradients.values.zero_()
                continue
            upcoming = [[self.epoch, start, end, int(start < end)] for start, end in later]
            batch = dict(epoch=self.epoch, start=first[0], end=first[1], upcomingShares=upcoming)
            trainer.request("step", batch=batch, index=0, pieces=1, allreduce=True, isMain=rank == 0, keepGradients=len(self.trainers) == 1)
            working.append(trainer)
        _replies(working)

    def _update(self):
        total = torch.stack([trainer.gradients.values for trainer in self.trainers]).sum(0)
        loss_sum, weight = total[-4:-2].tolist()
        self.losses.append(loss_sum / weight if weight else None)
        progress, place = {"step": self.step, "epoch": self.epoch}, "host" if len(self.trainers) > 1 else "device"
        for rank, trainer in enumerate(self.trainers):
            trainer.gradients.values.copy_(total)
            fields = dict(rate=0, denominator=weight, gradients=place, progress=progress, ranks=len(self.trainers), isMain=rank == 0)
            trainer.request("update", rank=rank, **fields)
        reply, *_ = _replies(self.trainers, self.interrupts_sums)
        self.step, self.position = self.step + 1, self.position + self.loop["data"]["script"]["batchSize"]
        if self.position >= self.loop["data"]["count"]:
            self.epoch, self.position = self.epoch + 1, 0
        self._follow(reply["decisions"])


def _replies(trainers, interrupts_sums=False):
    """Waits for the reply of each trainer, and sums the vectors that they ask for meanwhile."""
    replies = {}
    while len(replies) < len(trainers):
        events = {trainer: trainer.next_event() for trainer in trainers if trainer not in replies}
        vectors = {trainer: event for trainer, event in events.items() if isinstance(event, torch.Tensor)}
        replies |= {trainer: event for trainer, event in events.items() if trainer not in vectors}
        for trainer in vectors:
            total = sum(vectors.values())
            trainer.answer((total.fill_(torch.nan) if interrupts_sums else total).numpy().tobytes())
    return [replies[trainer] for trainer in trainers]


def train(script, trainers=1, **settings):
    """Returns what a script returns on some trainers, and the job's warnings."""
    with LocalJob(script, trainers, **settings) as job:
        return job.finish(), job.warnings


def train_through_churn(script, trainers=2, **settings):
    """Like `train`, but a trainer joins, the first one is killed, and the job is stopped and resumed. It needs 8 steps or more."""
    with LocalJob(script, trainers, **settings) as job:
        job.run(2).join()
        job.run(2).kill()
        assert job.run(3).have_equal_states()
        checkpoint, warnings = job.checkpoint(), job.warnings
    with LocalJob(script, trainers, checkpoint, **settings) as job:
        return job.finish(), warnings + job.warnings
