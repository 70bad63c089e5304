"""Plays the trainers of a script's job in one process, without a mesh.

Each script runs in a fork of this process, which has imported PyTorch already, so a job starts in milliseconds. The scripts run
the engine's real code, over its real channel and shared memory. This file stands for the TypeScript side: it divides the steps, sums the
gradients, and copies the state to a trainer that joins.
"""

import atexit
import gc
import json
import math
import multiprocessing
import os
import selectors
import signal
import socket
import struct
import sys
import tempfile
import time
import traceback
import uuid
from collections import defaultdict, deque
from pathlib import Path

import torch
from receiver import BUCKETS, Receiver

from gradmesh import _unchanged
from gradmesh_engine import user_code
from gradmesh_engine.errors import log_to_node
from gradmesh_engine.node.channel import Channel, shared_tensor
from gradmesh_engine.script import main
from gradmesh_engine.script.trainers.requests import RESTART_VARIABLE

_LIMIT_SECONDS = 120
# See training/trainer/loops/batch-statistics.ts.
_OPTIONAL_LENGTH = 258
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
        # For a split model: this trainer's index in its replica, all trainers of that, and the messages from each.
        self.part, self.replica, self.inbox = settings.get("part", {"index": 0})["index"], [self], defaultdict(deque)
        self._awaited_part = None
        self._fork([])
        self.send("open", **job.settings | settings)

    def start(self, description):
        self.description, self.is_new = description, True
        floats = sum(tensor["size"] for part in ("parameters", "statistics") for tensor in description[part])
        self.parameters, self.gradients, self.optimizer = Arena(floats), Arena(floats + 4), Arena(0)
        settings = self._job.settings
        self._shares_state = description["isOnGpu"] and not any(map(settings.get, ("split", "volatile", "hasLocalSteps")))
        if self._shares_state:
            self.send("start", gradients=self.gradients.place, sharesState=True)
        else:
            self.send("start", parameters=self.parameters.place, gradients=self.gradients.place, optimizer=self.optimizer.place)

    def load(self, state):
        state = state["other_parts"][self.part - 1] if self.part > 0 else state
        if self._shares_state:
            self.parameters = Arena(len(self.parameters.values))
        self.parameters.values.copy_(state["parameters"])
        self.optimizer, self.stale = Arena.holding(state["optimizer"]), ["parameters", "optimizer"]

    def request(self, method, **fields):
        stale, self.stale = self.stale, []
        if self._shares_state:
            fields["sharedParameters"] = self.parameters.place
        self.send(method, stale=stale, optimizer=self.optimizer.place, **fields)

    def request_gradients(self, method, **fields):
        self.receiver = Receiver(self.gradients.values, self.description["parameters"])
        self.request(method, **fields)

    def send(self, method, **fields):
        self._write({"type": "call", "id": 1, "method": method, "argument": fields})

    def answer(self, payload):
        self._write({"type": "reply", "id": 0, "value": None}, payload)

    def fileno(self):
        return self._socket.fileno()

    def next_event(self):
        """Handles one message. Returns the reply as a dictionary, the vector of an allreduce, or None for anything else."""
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
        elif method == "claimState":
            setattr(self, argument["arena"], Arena(argument["floats"]))
            self.answer(json.dumps({"place": getattr(self, argument["arena"]).place, "isWritten": False}).encode())
        elif method == "agree":
            self.answer(json.dumps(self._job.agree(**argument)).encode())
        elif method in ("files", "saveFiles"):
            self.answer(b"null")
        elif method in ("unsaved", "stateWritten", "releaseState"):
            pass
        elif method in ("deliver", "withdraw"):
            getattr(self.receiver, method)(argument)
        elif method == "restart":
            self._job.restarts += 1
            self.kill()
            self._fork(argument)
        elif method == "send":
            receiver = self.replica[argument["part"]]
            receiver.inbox[self.part].append(payload)
            receiver.deliver()
            self.answer(b"")
        elif method == "receive":
            self._awaited_part = argument["part"]
            self.deliver()
        else:
            self._job.notices.append((method, argument))
        return None

    def deliver(self):
        """Hands the script the message of another part that it is waiting for, if that has arrived."""
        if self.inbox[self._awaited_part]:
            self.answer(self.inbox[self._awaited_part].popleft())
            self._awaited_part = None

    def is_alive(self):
        return os.waitid(os.P_PID, self._pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None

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
        # The script ends when the other end closes, also if this test is killed.
        self._socket.close()
        # The engine looks through all objects that are not frozen, which would copy the memory of this process.
        gc.freeze()
        gc.freeze = gc.unfreeze = lambda: None
        if isinstance(script, str):
            # The engine would take the variables of this test for those of the script.
            user_code._LIBRARIES += (str(Path(__file__).parent),)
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
        # A restart ends the workers of the script, and must not end those of other tests.
        multiprocessing.process._children.clear()
        os.chdir(self._job.cwd)
        main.run_script(channel, received or [channel.receive_request()], _unchanged)

    def _write(self, message, payload=b""):
        text = json.dumps(message).encode()
        self._socket.sendall(struct.pack("<II", len(text), len(payload)) + text + payload)

    def _read(self):
        lengths = struct.unpack("<II", self._socket.recv(8, socket.MSG_WAITALL))
        text, payload = (self._socket.recv(length, socket.MSG_WAITALL) if length else b"" for length in lengths)
        return json.loads(text), payload


class LocalJob:
    """A synchronous job. Use it in a `with` statement.

    Args:
        script: A function that calls `gradmesh.attach`, whose result `finish` returns, or the text of a script.
        trainers: The number of replicas. With the setting `split`, each has several trainers.
        checkpoint: The result of `checkpoint`, to resume from.
        cwd: The working directory of all trainers.
        settings: Fields of the request `open`, such as `ranks`.
    """

    # Whether the sums between two steps fail, as they do when the group changes.
    interrupts_sums = False
    # The number of steps whose gradients had to be delivered again.
    withdrawals = 0
    # Whether later trainers get larger shares of a step, as faster ones do.
    has_unequal_shares = False

    sums_by_tensor = True
    compares_code = True
    # Whether the trainers compute a probe before the first step of any of them. `probes` then gets each list of their replies.
    compares_trainers = False

    def __init__(self, script, trainers=1, checkpoint=None, cwd=None, **settings):
        self._temporary = tempfile.TemporaryDirectory()
        self.script, self.folder = script, Path(self._temporary.name)
        self.cwd = cwd or self.folder
        self._split = settings.get("split", {"split": None, "count": 1})
        source = self.folder / "model/source"
        source.mkdir(parents=True)
        saving = f"torch.save(local_job.script(), {str(self.folder / 'result.pt')!r})"
        (source / "train.py").write_text(script if isinstance(script, str) else f"import torch, local_job\n{saving}\n")
        self.settings = dict(source=str(source), file="train.py", scriptArgs=[], logEvery=1) | settings
        self.notices, self.restarts, self.losses, self.findings = [], 0, [], {}
        self.step, self.epoch, self.position = (0, 0, 0) if checkpoint is None else checkpoint["progress"]
        self.trainers, self.probes = [], []
        self._stage_files = self.folder / "model/output-0/gradmesh-stages"
        if checkpoint is not None and checkpoint.get("stage_files"):
            self.settings |= checkpoint["stage"]
            self._stage_files.mkdir(parents=True)
            for name, contents in checkpoint["stage_files"].items():
                (self._stage_files / name).write_bytes(contents)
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
    def replicas(self):
        return [trainer.replica for trainer in self.trainers if trainer.part == 0]

    @property
    def is_finished(self):
        limits = self.loop["data"]["script"]
        steps = self.step - self.decisions["emptySteps"]
        return self.epoch >= limits["epochs"] or steps == limits["maxSteps"] or self.decisions["hasStopped"]

    def agree(self, name, value):
        is_first = value is not None and name not in self.findings
        if is_first:
            self.findings[name] = value
        return {"value": self.findings.get(name), "isFirst": is_first}

    def join(self):
        """Adds a trainer, which gets the state of the first one."""
        state = self.checkpoint()
        for trainer in self._open(1, findings=self.loop["findings"]):
            trainer.load(state)
        self._connect_parts()

    def join_after_reading_ahead(self, steps):
        """Adds a trainer that follows the job in its stream for some steps before it gets the state."""
        self._open(1, findings=self.loop["findings"])
        joiner = self.trainers.pop()
        try:
            self._store([joiner])
            for _ in range(steps):
                joiner.request("seek", ahead=[self.epoch, self.position])
                _replies([joiner])
                self.run(1)
        finally:
            self.trainers.append(joiner)
        joiner.load(self.checkpoint())
        joiner.request("seek")
        _replies([joiner])

    def kill(self, index=0):
        """Ends a trainer in the middle of a step, which the others then compute again."""
        self._compute()
        for trainer in self.replicas[index]:
            self.trainers.remove(trainer)
            trainer.kill()
        self._connect_parts()

    def kill_and_continue(self, index=0, added=None):
        """Like `kill`, but the others keep their gradients, and complete the step with `added`. By default, the first adds all."""
        lost = self._share(self.position, index)
        self.kill(index)
        self._compute(added or [lost, *[[0, 0]] * (len(self.replicas) - 1)])
        self._update()

    def checkpoint(self):
        replica = self.replicas[0]
        self._store(replica)
        first, *others = ({"parameters": part.parameters.values.clone(), "optimizer": part.optimizer.values.clone()} for part in replica)
        first["stage"] = {key: self.settings.get(key) for key in ("stage", "firstStep")}
        first["stage_files"] = {path.name: path.read_bytes() for path in self._stage_files.glob("*")}
        return first | {"other_parts": others, "progress": (self.step, self.epoch, self.position)}

    def settle(self, unwinds):
        """Stops the job, and returns whether the first trainer's script has ended."""
        self.checkpoint()
        self.trainers[0].send("settle", unwinds=unwinds)
        return _replies(self.trainers[:1])[0]["hasEnded"]

    def return_to(self, checkpoint):
        self.step, self.epoch, self.position = checkpoint["progress"]
        for trainer in self.trainers:
            trainer.load(checkpoint)

    def have_equal_states(self):
        self._store(self.trainers)
        states = [torch.cat([trainer.parameters.values, trainer.optimizer.values]) for trainer in self.trainers]
        return all(torch.equal(state, states[trainer.part]) for trainer, state in zip(self.trainers, states, strict=True))

    def run(self, steps=None):
        """Takes some steps, or all that remain."""
        last = None if steps is None else self.step + steps
        while not self.is_finished and self.step != last:
            self._compute()
            self._update()
        return self

    def finish(self):
        """Takes the remaining steps, and returns what the script returns on the first trainer."""
        while self.finish_stage():
            pass
        return None if isinstance(self.script, str) else torch.load(self.folder / "result.pt", weights_only=False)

    def finish_stage(self):
        """Takes the remaining steps of a loop over epochs, and returns whether the script has begun another one."""
        self.run()
        replica = self.replicas[0]
        self._store(replica)
        for part in replica:
            part.request("export", path=str(self.folder / "model.safetensors"), metadata={}, parameters=part.parameters.place)
        if not _replies(replica)[0].get("hasNextStage"):
            return False
        for trainer in self.trainers[1:]:
            trainer.request("export", path="", metadata={}, isMain=False)
        assert all(reply["hasNextStage"] for reply in _replies(self.trainers[1:]))
        self.step, self.epoch, self.position = self.step + 1, 0, 0
        self.settings |= {"stage": self.settings.get("stage", 1) + 1, "firstStep": self.step}
        for trainer in self.trainers:
            trainer.send("open", **self.settings)
        self._start(self.trainers)
        self._begin(self.trainers)
        return True

    def _check(self, count, checkpoint):
        planned = self._plan_stages() if self._split["split"] == "pipeline" else None
        trainers = self._open(count) if planned is None else self._open(count, findings=planned["findings"])
        self._begin(trainers, checkpoint, planned)

    def _begin(self, trainers, checkpoint=None, planned=None):
        for trainer in trainers:
            if checkpoint is not None:
                trainer.load(checkpoint)
            if planned is None:
                trainer.request("describe")
        self.loop = planned or _replies(trainers)[0]
        self._store(trainers)
        if not self.have_equal_states():
            state = self.checkpoint()
            for trainer in trainers[self._split["count"] :]:
                trainer.load(state)
        self._connect_parts()
        for trainer in trainers:
            trainer.request("locate")
        self._follow(_replies(trainers)[0]["decisions"])

    def _plan_stages(self):
        planner = Trainer(self, mode="check")
        try:
            return _replies([planner])[0]
        finally:
            planner.kill()

    def _connect_parts(self):
        """Starts a generation for the parts of a split model."""
        if self._split["split"] is None:
            return
        for trainer in self.trainers:
            trainer.send("join", folder=str(self.folder), generationFile=str(self.folder))
        _replies(self.trainers)

    def _follow(self, decisions):
        self.decisions = decisions
        if decisions["epoch"] > self.epoch:
            self.epoch, self.position = decisions["epoch"], 0

    def _open(self, count, **settings):
        parts = [{"part": self._split | {"index": index}} for index in range(self._split["count"])] if self._split["split"] else [{}]
        trainers = []
        for _ in range(count):
            replica = [Trainer(self, **settings, **part) for part in parts]
            for trainer in replica:
                trainer.replica = replica
            trainers += replica
        self.trainers += trainers
        return self._start(trainers)

    def _start(self, trainers):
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
        power = 2 if self.has_unequal_shares else 1
        return [position + size * edge**power // len(self.replicas) ** power for edge in (rank, rank + 1)]

    def probe(self, **options):
        """Returns what each trainer computes for the first samples of the next step."""
        count = len(self.trainers)
        options["samples"] = max(1, self.loop["data"]["script"]["batchSize"] // count)
        for rank, trainer in enumerate(self.trainers):
            trainer.request("step", batch=self._batch(rank), index=0, pieces=1, isMain=rank == 0, replicas=count, probe=options)
            trainer.is_new = False
        return _replies(self.trainers)

    def _batch(self, rank):
        data = self.loop["data"]
        starts = range(self.position, data["count"], data["script"]["batchSize"])[:64]
        first, *later = (self._share(start, rank) for start in starts)
        upcoming = [[self.epoch, start, end, int(start < end)] for start, end in later]
        return dict(epoch=self.epoch, start=first[0], end=first[1], upcomingShares=upcoming)

    def _compute(self, added=None):
        can_compare = self.compares_trainers and len(self.trainers) > 1 and self._split["split"] is None
        if can_compare and any(trainer.is_new for trainer in self.trainers):
            self.probes.append(self.probe())
        by_tensor = self.sums_by_tensor and len(self.replicas) > 1 and self._split["split"] is None
        working = []
        for trainer in self.trainers:
            rank = self.replicas.index(trainer.replica)
            batch = self._batch(rank)
            if added is not None:
                batch["start"], batch["end"] = added[rank]
            elif batch["start"] == batch["end"]:
                trainer.gradients.values.zero_()
                continue
            fields = {"byTensor": BUCKETS} if by_tensor else {"keepGradients": len(self.replicas) == 1}
            fields["continues"] = added is not None
            fields["replicas"] = len(self.replicas)
            trainer.request_gradients("step", batch=batch, index=0, pieces=1, allreduce=True, isMain=rank == 0, **fields)
            working.append(trainer)
        _replies(working)
        if by_tensor:
            self._complete_deliveries(working)

    def _complete_deliveries(self, working):
        if any(trainer.receiver.is_withdrawn for trainer in working):
            self.withdrawals += 1
            for trainer in working:
                trainer.request_gradients("redeliver")
            _replies(working)
        for trainer in working:
            trainer.receiver.write_dense()

    def _gradient_norm(self, place):
        """The stages of a pipeline need it to clip their gradients."""
        if self._split["split"] != "pipeline":
            return None
        for trainer in self.trainers:
            trainer.send("squares", gradients=place)
        norm = math.sqrt(sum(float(reply["squares"]) for reply in _replies(self.trainers)[: self._split["count"]]))
        return norm if math.isfinite(norm) else None

    def _sum(self):
        """Returns where the trainers then have the sum of their gradients."""
        for trainers in zip(*self.replicas, strict=True):
            total = torch.stack([trainer.gradients.values for trainer in trainers]).sum(0)
            for trainer in trainers:
                trainer.gradients.values.copy_(total)
        return "host" if len(self.replicas) > 1 else "device"

    def _update(self):
        replicas, place = self.replicas, self._sum()
        loss_sum, weight = self.trainers[-1].gradients.values[-4:-2].tolist()
        self.losses.append(loss_sum / weight if weight else None)
        progress = {"step": self.step, "epoch": self.epoch}
        norm = self._gradient_norm(place) if weight else 0
        for trainer in self.trainers:
            rank = replicas.index(trainer.replica)
            fields = dict(rate=0, denominator=weight, gradients=place, progress=progress, ranks=len(replicas), isMain=rank == 0)
            trainer.request("update", rank=rank, gradientNorm=norm, comparesCode=self.compares_code, **fields)
        reply, *_ = _replies(self.trainers, self.interrupts_sums)
        self.step, self.position = self.step + 1, self.position + self.loop["data"]["script"]["batchSize"]
        if self.position >= self.loop["data"]["count"]:
            self.epoch, self.position = self.epoch + 1, 0
        self._follow(reply["decisions"])


def _replies(trainers, interrupts_sums=False):
    """Waits for the reply of each trainer, and sums the vectors that they ask for meanwhile."""
    replies, vectors = {}, {}
    while len(replies) < len(trainers):
        sender = _next_sender([trainer for trainer in trainers if trainer not in replies])
        event = sender.next_event()
        if event is not None:
            (vectors if isinstance(event, torch.Tensor) else replies)[sender] = event
        group = [trainer for trainer in trainers if trainer.part == sender.part and trainer not in replies]
        if all(trainer in vectors for trainer in group):
            sent = {trainer: vectors.pop(trainer) for trainer in group}
            assert len(set(map(len, sent.values())) - {_OPTIONAL_LENGTH}) <= 1, "the trainers' sums differ in length"
            for trainer in group:
                total = sum(vector for vector in sent.values() if len(vector) == len(sent[trainer]))
                trainer.answer((total.fill_(torch.nan) if interrupts_sums else total).numpy().tobytes())
    return [replies[trainer] for trainer in trainers]


def _next_sender(trainers):
    """Waits until one of the trainers has sent a message, and returns it."""
    deadline = time.monotonic() + _LIMIT_SECONDS
    with selectors.PollSelector() as selector:
        for trainer in trainers:
            selector.register(trainer, selectors.EVENT_READ)
        while not (ready := selector.select(0.2)):
            assert all(trainer.is_alive() for trainer in trainers), "the script's process has died"
            assert time.monotonic() < deadline, "the script hangs"
    return ready[0][0].fileobj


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
