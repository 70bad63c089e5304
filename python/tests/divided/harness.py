"""Runs a script in a fork of the test's process, alone or with forked trainers. No mesh is involved: the trainers connect directly.

A script may call `event()`, which does nothing when it runs alone, and otherwise kills or adds a trainer as the schedule says.
"""

import builtins
import collections
import contextlib
import json
import math
import os
import re
import runpy
import signal
import socket
import struct
import sys
import textwrap
import threading
import traceback
from dataclasses import dataclass
from pathlib import Path

import torch

from gradmesh_engine.spread import trainer as trainer_module
from gradmesh_engine.spread.checks.steady import Recordings
from gradmesh_engine.spread.copies.encoding import encode
from gradmesh_engine.spread.copies.wire import CPU, Connection, Frame
from gradmesh_engine.spread.host.divider import Divider
from gradmesh_engine.spread.host.link import Link, Plan
from gradmesh_engine.spread.host.sites import Site
from gradmesh_engine.spread.messages import Introduction, Neighbour
from gradmesh_engine.spread.sockets import Listener

NUMBER = re.compile(r"-?\d+\.\d+(?:e[-+]?\d+)?")
PRELUDE = """
import torch
import torch.nn.functional as F
from torch import nn
torch.set_default_dtype(torch.float64)
torch.manual_seed(0)
"""


@dataclass
class Run:
    folder: Path
    printed: str
    error: str | None
    # Our own lines, and the divided and the whole calls of each site.
    lines: list[str]
    divided: collections.Counter
    whole: collections.Counter
    # The bytes of tensors that the script has received and sent.
    received: int
    sent: int
    # The rows that the script has computed in each divided call.
    own_rows: list[int]
    # The parts that it has computed without a trace.
    steady: int
    # The calls whose parts have had less padding.
    trimmed: int
    # The latest report about calls that the link has got.
    last_calls: dict | None
    # What the link has been told to expect in each direction, for each trainer.
    trained_bytes: list[int]


@contextlib.contextmanager
def forked():
    """Yields the child's id in the parent, and 0 in the child, which exits at the end of the block."""
    sys.stdout.flush()
    pid = os.fork()
    if pid:
        yield pid
        return
    try:
        yield 0
    except BaseException:
        traceback.print_exc(file=sys.__stderr__)
        os._exit(1)
    os._exit(0)


def fork_trainer(name, folder, prepare, device):
    """Returns a trainer's id, a pipe on which it waits for the name of the script's socket, and the name of its own."""
    listener = Listener()
    reader, writer = os.pipe()
    with forked() as pid:
        if pid == 0:
            os.chdir(folder)
            prepare()
            if device.type == "cuda":
                use_gpu(device)
            address = os.read(reader, 200).decode()
            ends = [socket.socket(socket.AF_UNIX) for _ in range(2)]
            for end in ends:
                end.connect(f"\0{address}")
            connection = Connection(ends[0])
            connection.tell(Introduction(name, name, name, "test"))
            trainer_module.serve(connection, ends[1], listener, device, "test")
    os.close(reader)
    listener.close()
    return pid, writer, listener.name


def use_gpu(device):
    """A trainer's backward pass ends a step in the emulated device's log."""
    torch.cuda.set_device(device)
    backward = trainer_module.Trainer._backward
    trainer_module.Trainer._backward = lambda *given: (backward(*given), torch.cuda.nvtx.mark(""))[0]


def connect_trainers(edge, names):
    """Carries the bytes between two trainers, as their workers do."""
    ends = [socket.socket(socket.AF_UNIX) for _ in names]
    header = encode(Frame(Neighbour(edge))).encode()
    for end, name in zip(ends, names, strict=True):
        end.connect(f"\0{name}")
        end.sendall(struct.pack("<QI", 4 + len(header), len(header)) + header)

    def carry(source, target):
        with contextlib.suppress(OSError):
            while data := source.recv(2**20):
                target.sendall(data)
        for end in ends:
            with contextlib.suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)

    for pair in (ends, ends[::-1]):
        threading.Thread(target=carry, args=pair, daemon=True).start()


def run(
    folder,
    source,
    trainers=0,
    schedule=None,
    local_batch_norm=False,
    files=None,
    prepare_trainer=lambda: None,
    own_share=1,
    on_gpus=False,
    is_forced=True,
):
    """`trainers` does not count the script. `schedule` maps the numbers of events to "kill", "kill last", "join" or "await trials"."""
    folder.mkdir(parents=True)
    (folder / "elsewhere").mkdir()
    for name, text in {"train.py": PRELUDE + textwrap.dedent(source), **(files or {})}.items():
        (folder / name).write_text(textwrap.dedent(text))
    count = trainers + list((schedule or {}).values()).count("join") if trainers else 0
    devices = [torch.device("cuda", 1 + number) if on_gpus else CPU for number in range(count)]
    pool = [fork_trainer(f"trainer {number}", folder / "elsewhere", prepare_trainer, device) for number, device in enumerate(devices)]
    try:
        with forked() as pid:
            if pid == 0:
                run_script(folder, pool, trainers, schedule or {}, local_batch_norm, own_share, is_forced)
        assert os.waitpid(pid, 0)[1] == 0
    finally:
        for trainer, pipe, _ in pool:
            os.kill(trainer, signal.SIGKILL)
            os.waitpid(trainer, 0)
            os.close(pipe)
    report = json.loads((folder / "report.json").read_text())
    counts = (collections.Counter(report[key]) for key in ("divided", "whole"))
    return Run(
        folder,
        (folder / "printed").read_text(),
        report["error"],
        report["lines"],
        *counts,
        *report["bytes"],
        report["ownRows"],
        report["steady"],
        report["trimmed"],
        report["lastCalls"],
        report["trainedBytes"],
    )


def run_script(folder, pool, trainers, schedule, local_batch_norm, own_share, is_forced):
    os.chdir(folder)
    sys.path.insert(0, str(folder))
    sys.stdout = open("printed", "w")  # noqa: SIM115
    lines, messages, events, error = [], [], iter(range(10**9)), None
    waiting, working, steady = list(pool), [], []

    def join():
        working.append(waiting.pop(0))
        os.write(working[-1][1], link.listener.name.encode())
        link.wait_until(lambda: len(divider._host.trainers.live()) >= len(working))

    def event():
        action = schedule.get(next(events)) if trainers else None
        if action == "join":
            join()
        elif action == "await trials":
            for trainer in divider._host.trainers.live():
                trainer.waiting.wait_for(trainer.is_idle, 60)
        elif action is not None and working:
            os.kill(working.pop(0 if action == "kill" else -1)[0], signal.SIGKILL)

    def send(message):
        messages.append(message)
        if message["type"] == "site":
            link.plans[message["site"]] = Plan(True, {"": own_share} | {f"trainer {number}": 1 for number in range(len(pool))})
        elif message["type"] == "pair":
            # One of them may just have been killed.
            with contextlib.suppress(OSError):
                connect_trainers(message["edge"], [pool[int(message[end].split()[1])][2] for end in ("above", "below")])

    builtins.event = event
    if trainers:
        link = Link(["sh", "-c", "cat >/dev/null"], lines.append)
        link.send = send
        # pytest shows every reason if a test fails, also those that pass too quickly for a line.
        refuse = Site._refuse
        Site._refuse = lambda site, finding, doubt: (
            print(site.name, doubt, sys.exc_info()[1] is doubt or traceback.format_exc(), file=sys.__stderr__),
            refuse(site, finding, doubt),
        )
        run_steady = Recordings._run
        Recordings._run = lambda *given: (steady.append(1), run_steady(*given))[1]
        divider = Divider(link, trainers + 1 if is_forced else None, local_batch_norm)
        for _ in range(trainers):
            join()
    try:
        runpy.run_path("train.py", run_name="__main__")
    except BaseException:
        error = traceback.format_exc()
    if trainers:
        divider.close()
    sys.stdout.flush()
    names = {message["site"]: message["name"] for message in messages if message["type"] == "site"}
    report = {"error": error, "lines": lines, "divided": collections.Counter(), "whole": collections.Counter()}
    connections = [trainer.connection for trainer in divider._host.trainers._all] if trainers else []
    report["bytes"] = sum(each.bytes_received for each in connections), sum(each.bytes_sent for each in connections)
    report["ownRows"] = [message["parts"][0]["rows"] for message in messages if message.get("direction") == "forward"]
    report["steady"] = len(steady)
    report["lastCalls"] = next((message for message in reversed(messages) if message["type"] == "calls"), None)
    report["trainedBytes"] = [message["trainedBytes"] for message in messages if message["type"] == "ready"]
    report["trimmed"] = sum("tokens" in message["parts"][0] for message in messages if message.get("direction") == "forward")
    for message in messages:
        if message["type"] == "calls" and message["calls"] > 0:
            report["divided" if message["isDivided"] else "whole"][names[message["site"]]] += message["calls"]
    Path("report.json").write_text(json.dumps(report))


def assert_same(expected, actual, tolerance=1e-9):
    """The two runs must have printed the same, and have left the same files."""
    assert actual.error == expected.error
    assert NUMBER.sub("#", actual.printed) == NUMBER.sub("#", expected.printed)
    for a, b in zip(NUMBER.findall(expected.printed), NUMBER.findall(actual.printed), strict=True):
        assert math.isclose(float(a), float(b), rel_tol=tolerance, abs_tol=tolerance / 100), (a, b, actual.lines)
    names = [sorted(path.name for path in run.folder.iterdir()) for run in (expected, actual)]
    assert names[0] == names[1]
    assert not list((actual.folder / "elsewhere").iterdir())
    for name in names[0]:
        if name.endswith(".pt"):
            values = [torch.load(run.folder / name) for run in (actual, expected)]
            torch.testing.assert_close(*values, rtol=tolerance, atol=tolerance / 10)
        elif name.endswith(".txt"):
            assert (actual.folder / name).read_text() == (expected.folder / name).read_text()


def compare(folder, source, trainers=1, tolerance=1e-9, may_fail=False, **options):
    """Returns the run with trainers, after comparing it with one without."""
    expected = run(folder / "alone", source, files=options.get("files"))
    assert may_fail or expected.error is None, expected.error
    assert expected.printed or may_fail
    actual = run(folder / "divided", source, trainers, **options)
    assert_same(expected, actual, tolerance)
    return actual
