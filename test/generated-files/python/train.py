"""Runs generated scripts around one tiny loop: train.py RUN NAME=FOLDER ...

A script is a module with the hooks `step`, `together`, `epoch` and `end`. The test's gate (gate.ts) says when an epoch ends. It is a
socket, because a job would treat a file as one of the script's.
"""

import importlib
import inspect
import json
import socket
import sys
import time
import traceback
from collections.abc import Callable
from typing import Any

import torch

import gradmesh

EPOCHS = 4
BATCH_SIZE = 4


class Descent(torch.optim.Optimizer):
    """The decorators of the stock methods import torch._dynamo, which takes seconds."""

    add_param_group = inspect.unwrap(torch.optim.Optimizer.add_param_group)
    load_state_dict = inspect.unwrap(torch.optim.Optimizer.load_state_dict)
    state_dict = inspect.unwrap(torch.optim.Optimizer.state_dict)
    zero_grad = inspect.unwrap(torch.optim.Optimizer.zero_grad)

    @torch.no_grad()
    def step(self) -> None:
        for group in self.param_groups:
            for parameter in group["params"]:
                parameter.sub_(parameter.grad, alpha=group["lr"])


def ask(**message: Any) -> Any:
    with socket.socket(socket.AF_UNIX) as gate:
        gate.connect("/tmp/gate")
        gate.sendall(json.dumps(message).encode() + b"\n")
        return json.loads(gate.makefile().readline())


def attempt(name: str, function: Callable[..., Any], *args: Any) -> None:
    """An exception ends only the script that has raised it, unless the job should see it and start the trainer again."""
    try:
        function(*args)
    except Exception as error:
        if function is load and ask(failsAtTop=name)["raises"]:
            raise
        scripts.pop(name, None)
        lines = [frame.line for frame in traceback.extract_tb(error.__traceback__) if name in frame.filename]
        ask(script=name, error=f"{type(error).__name__}: {error}, in {lines[-1:]}")


def load(name: str) -> None:
    script = importlib.import_module(f"script_{name}")
    starts[name] = getattr(script, "start", 0)
    script.starts = starts
    scripts[name] = script


def call(hook: str, *args: Any) -> None:
    for name, script in list(scripts.items()):
        attempt(name, getattr(script, hook), job, *args)


scripts: dict[str, Any] = {}
# What each script has resumed from. It is attached, and so stands for the weights of a checkpoint.
starts = {argument.partition("=")[0]: 0 for argument in sys.argv[2:]}
for name in starts:
    attempt(name, load, name)

model = torch.nn.Linear(1, 1)
optimizer = Descent(model.parameters(), {"lr": 0.001})
loader = torch.utils.data.DataLoader(torch.ones(5000 * BATCH_SIZE, 1), BATCH_SIZE)
job = gradmesh.attach(model, optimizer, starts)
answer = {"seconds": 0}
for epoch in job.epochs(EPOCHS):
    for step in job.steps(loader):
        # The job would sum a variable over the trainers.
        model.samples = 0
        for x in step:
            model.samples = len(x)
            time.sleep(answer["seconds"])
            model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        if job.step == 2 and model.samples < BATCH_SIZE:
            call("together")
        call("step")
        answer = ask(step=job.step, isAlone=model.samples == BATCH_SIZE)
        if answer["endsEpoch"]:
            break
    call("epoch", epoch)
call("end")
ask(hasEnded=True)
