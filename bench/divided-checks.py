"""Times what `mesh python` compares in each divided call, relative to a step of GPT-2, which has 124 million parameters.

usage: PYTHONPATH=python python bench/divided-checks.py
"""

import statistics
import time

import torch
import transformers

from gradmesh_engine.spread.checks.part import Subject
from gradmesh_engine.spread.copies.checksums import TensorTable
from gradmesh_engine.spread.copies.modes import Modes
from gradmesh_engine.spread.copies.pickling import Arguments
from gradmesh_engine.spread.copies.wire import CPU
from gradmesh_engine.spread.host.models import Model

ROWS, TOKENS, REPEATS = 4, 128, 5


def seconds(function):
    """Returns the median CPU time after a first call."""
    times = []
    for _ in range(REPEATS + 1):
        began = time.process_time()
        function()
        times.append(time.process_time() - began)
    return statistics.median(times[1:])


def step():
    module(input_ids=tokens, labels=tokens).loss.backward()
    optimizer.step()
    optimizer.zero_grad()


def checked_forward():
    state, _ = model.look_at(module)
    arguments = Arguments((), {"input_ids": token, "labels": token})
    Subject(module, state, CPU, Modes.current(CPU), torch.get_rng_state(), is_trainer=False).compute(arguments, arguments.tensors, 1)


torch.set_num_threads(1)
module = transformers.GPT2LMHeadModel(transformers.GPT2Config()).train()
optimizer = torch.optim.AdamW(module.parameters())
tokens = torch.randint(50257, (ROWS, TOKENS))
# Observing the operators costs the same for any batch, and a tiny one shows that with the least noise.
token = tokens[:1, :2].clone()
model, table = Model(0, "GPT-2", module, is_compiled=False), TensorTable()

whole = seconds(step)
observing = seconds(checked_forward) - seconds(lambda: module(input_ids=token, labels=token))
# The checksums are taken before each of the two passes.
checksums = 2 * seconds(lambda: table.refresh(list(module.parameters()), CPU))
print(f"a step with {ROWS} rows of {TOKENS} tokens: {whole:.2f} s")
print(f"the module's state and its operators: {1000 * observing:.0f} ms; the checksums: {1000 * checksums:.0f} ms")
print(f"together: {100 * (observing + checksums) / whole:.1f} % of the step")
