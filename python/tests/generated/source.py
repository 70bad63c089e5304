"""Writes the stock form and the port of a script from its traits."""

import re
import textwrap
from dataclasses import dataclass

from .traits import Trait

# One trait may replace each of these slots. Any number of traits may add to the others.
DEFAULTS = {
    "dataset": "dataset = Samples()",
    "loader": "loader = DataLoader(dataset, BATCH, **options)",
    "item": "return sample",
    "unpack": 'x, y, ids = batch["x"], batch["y"], batch["id"]',
    "parameters": "parameters = list(model.parameters())",
    "optimizer": "optimizer = optim.SGD(parameters, 0.1, momentum=0.5)",
    "call": "out = model(x)",
    "loss": "loss = F.cross_entropy(out, y)",
    "backward": "loss.backward()",
    "update": "optimizer.step()",
    "clear": "optimizer.zero_grad()",
    "epochs": "job.epochs(EPOCHS)  # port\nrange(EPOCHS)  # stock",
    "epoch_count": "3",
    "batches": "loader",
    # These are the first lines of blocks.
    "function": "",
    "folds": "",
    "stages": "",
}

_SCRIPT = """\
import collections, copy, itertools, json, math, os, random, types
import numpy as np
import torch
import torch.utils.checkpoint
from torch import nn, optim
from torch.nn import functional as F
from torch.utils import data
from torch.utils.data import DataLoader
import gradmesh  # port
SEED, COUNT, BATCH, EPOCHS = $sizes, $epoch_count
torch.manual_seed(SEED)
random.seed(SEED)
np.random.seed(SEED)
X, Y = torch.randn(COUNT, 4), torch.randint(3, (COUNT,))
$definitions
class Samples(data.Dataset):
    def __len__(self):
        return COUNT
    def __getitem__(self, i):
        sample = {"x": X[i], "y": Y[i], "id": i}
        $sample
        $item
class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.first = nn.Linear(4, 6)
        $layers
        self.last = nn.Linear(6, 3)
    def forward(self, x):
        h = self.first(x).tanh()
        $forward
        return self.last(h)
$function:
    options, results = {}, {}
    $dataset
    $options
    $loader
    $folds:
        model = Net()
        $model
        $stages:
            $parameters
            $optimizer
            $setup
            job = gradmesh.attach(model, optimizer$attach)  # port
            taken = 0  # stock
            for epoch in $epochs:
                $epoch_start
                for step in job.steps(loader$steps):  # port
                for index, $stock_steps:  # stock
                    number, step_loss = taken, 0.0  # stock
                    $step_start
                    $inner:
                        $before_rank
                        $unpack
                        $inputs
                        $call
                        $loss
                        $terms
                        $share
                        $backward
                        $after_backward
                        step_loss += loss.item()  # stock
                        $after_rank
                    taken += 1  # stock
                    $gradients
                    $update
                    $after_update
                    $clear
                    $step_end
                $epoch_end
                $epoch_exit
            $end
    torch.save({"model": model.state_dict(), "steps": job.step, **results}, "result.pt")
$last
"""

# This is what DistributedDataParallel computes: all ranks start from the same buffers, and those of rank 0 are kept.
_STOCK_RANKS = {
    "inner": "for rank, batch in reversed(list(enumerate(batches)))",
    "before_rank": "before = [(m, n, b.clone()) for top in [model$modules] for m in top.modules() for n, b in m.named_buffers('', False)]",
    "share": "loss = loss / len(batches)",
    "after_rank": "for owner, name, value in before if rank > 0 else []:\n    getattr(owner, name).data.copy_(value)",
    "definitions": "def grouped(items, size):\n    items = iter(items)\n    return iter(lambda: list(itertools.islice(items, size)), [])",
}
_STOCK_NAMES = {
    "step.number": "number",
    "step.index": "index",
    "step.phase": "(index % 2)",
    "step.loss": "step_loss",
    "step.is_trial": "False",
    "job.step": "taken",
    "job.is_main": "True",
    "job.mean": "",
    "job.all_gather": "",
}
# A trait with the slot `draw` gives one random number for each sample. A step that is computed again overwrites its lines.
_RECORD_DRAWS = """\
if not step.is_trial:
    with open("draws.txt", "a") as file:
        file.writelines(f"{step.number}/{int(i)} {float(value)}\\n" for i, value in zip(ids, $draw))"""
_SLOT = re.compile(r"( *)(.*?)\$(\w+)")
_LISTS = ("attach", "steps", "modules")


@dataclass(frozen=True)
class Shape:
    """The numbers in a script."""

    seed: int = 0
    count: int = 26
    batch_size: int = 8
    micro_batch_size: int | None = None
    ranks: int | None = None


def write_script(traits: list[Trait], shape: Shape, is_port: bool) -> str:
    marks = {"port": is_port, "stock": not is_port, "divided": is_port and shape.ranks is None}
    pieces: dict[str, list[str]] = {}
    for code in [*(trait.code for trait in traits), *_code_of_form(traits, shape, is_port)]:
        for slot, text in code.items():
            pieces.setdefault(slot, []).append(text)
    slots = DEFAULTS | {slot: ", ".join(["", *texts]) if slot in _LISTS else "\n".join(texts) for slot, texts in pieces.items()}
    text = _fill(_select(_SCRIPT, marks), {slot: _select(code, marks) for slot, code in slots.items()})
    if not is_port:
        for name, replacement in _STOCK_NAMES.items():
            text = re.sub(rf"\b{re.escape(name)}\b", replacement, text)
    return "".join(f"{line}\n" for line in text.splitlines() if line.strip())


def known_slots() -> set[str]:
    return {*re.findall(r"\$(\w+)", _SCRIPT + _RECORD_DRAWS), *DEFAULTS, *_LISTS}


def _code_of_form(traits: list[Trait], shape: Shape, is_port: bool) -> list[dict[str, str]]:
    has_phases = any("phases" in trait.tags for trait in traits)
    code = [{"sizes": f"{shape.seed}, {shape.count}, {shape.batch_size}"}]
    if any("draw" in trait.code for trait in traits):
        code.append({"after_backward": _RECORD_DRAWS})
    if is_port:
        code.append({"inner": "for batch in step"})
        code += [{"attach": f"ranks={shape.ranks}"}] if shape.ranks else []
        code += [{"steps": f"micro_batch_size={shape.micro_batch_size}"}] if shape.micro_batch_size else []
        return code + ([{"steps": "phases=2"}] if has_phases else [])
    target, items = "batch", "$batches"
    if shape.ranks:
        code.append(_STOCK_RANKS)
        target, items = "batches", f"grouped($batches, {shape.ranks})"
    if has_phases:
        items = f"copy.deepcopy(item) for item in {items} for _ in range(2)"
    return [*code, {"stock_steps": f"{target} in enumerate({items})"}]


def _select(text: str, marks: dict[str, bool]) -> str:
    """Leaves out the lines that are marked for another form."""
    lines = (line.partition("  # ") for line in text.splitlines())
    return "\n".join(code for code, _, mark in lines if not mark or marks[mark])


def _fill(text: str, slots: dict[str, str]) -> str:
    while slot := _SLOT.match(text, text.rfind("\n", 0, text.find("$")) + 1):
        indent, start, name = slot.groups()
        code, rest = slots.get(name, ""), text[slot.end() :]
        block = re.match(rf":\n((?:{indent} .*\n)+)", rest)
        if block and not (start or code):
            rest = "\n" + textwrap.indent(textwrap.dedent(block[1]), indent) + rest[block.end() :]
        text = text[: slot.start()] + indent + start + code.replace("\n", f"\n{indent}") + rest
    return text
