"""Plays a trainer's part in this process, so that tests can train a model's file without nodes."""

import os
import resource
import sys
import tempfile
import textwrap
import uuid
from pathlib import Path

import torch
from safetensors.torch import load_file

from gradmesh_engine.model_file.session import Session
from gradmesh_engine.node.channel import shared_tensor

# A session keeps its arenas and pipes until the process ends, and the tests open hundreds of sessions.
_MAX_FILES = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
resource.setrlimit(resource.RLIMIT_NOFILE, (_MAX_FILES, _MAX_FILES))

FOLDER = tempfile.TemporaryDirectory()
HEADER = "import torch\nfrom torch import nn\nfrom torch.nn import functional as F\n"
LINEAR = "def build(): return nn.Linear(4, 3)\n"


def arena(length):
    descriptor = tempfile.mkstemp(dir=FOLDER.name)[0]
    os.ftruncate(descriptor, 4 * length + 4)
    return {
        "id": uuid.uuid4().hex,
        "pid": os.getpid(),
        "descriptor": descriptor,
        "bytes": 4 * length + 4,
        "byteOffset": 0,
        "length": length,
    }


def entry(tensor):
    place, name = arena(tensor.numel()), "float32" if tensor.is_floating_point() else "int32"
    shared_tensor(place, getattr(torch, name)).copy_(tensor.flatten())
    return {"type": name, "shape": list(tensor.shape), "place": place}


def samples(seed, count=6):
    generator = torch.Generator().manual_seed(seed)
    return torch.randn(count, 4, generator=generator), torch.randint(3, (count,), generator=generator)


class Trainer:
    """Plays the trainer's part for a model's code."""

    def __init__(self, code, **settings):
        self.source = tempfile.mkdtemp(dir=FOLDER.name)
        name = f"net_{uuid.uuid4().hex}"
        Path(self.source, f"{name}.py").write_text(HEADER + textwrap.dedent(code))
        self.notices = []
        self.session = Session(self)
        defaults = dict(source=self.source, file=f"{name}.py", builder="build", mode="train", seed=1, threads=1, lr=0.1, buckets=1)
        defaults["plan"] = {"epochs": 2, "stepSamples": 4}
        defaults |= dict(optimizer={"name": "sgd"}, deviceRule=True, ownData=False, volatile=False, inputs=["data"], mayBeTokens=False)
        self.description = self.call("open", **defaults | settings)
        self.file = sys.modules[name]
        self.total, shared = (sum(tensor["size"] for tensor in self.description[part]) for part in ("parameters", "statistics"))
        sizes = {
            "parameters": self.total + shared,
            "gradients": self.total + shared + 4,
            "optimizer": self.description["optimizerSize"] or 0,
        }
        self.places = {name: arena(size) for name, size in sizes.items()}
        self.parameters, self.gradients, self.state = map(shared_tensor, self.places.values())
        initial = os.pread(self.description["initial"], 4 * len(self.parameters), 0)
        self.parameters.copy_(torch.frombuffer(bytearray(initial), dtype=torch.float32))
        self.stale = ["parameters", "optimizer"]
        self.call("start", **self.places)

    def notify(self, _method, start):
        self.notices.append((start, self.gradients.clone()))

    def call(self, type, **fields):
        return self.session.handle({"type": type, **fields})[0]

    def reference(self):
        torch.manual_seed(1)
        return self.file.build()

    @staticmethod
    def batch(x, y, epoch=0):
        inputs = x if isinstance(x, dict) else {"data": x}
        return {
            "count": len(y),
            "ids": list(range(len(y))),
            "epoch": epoch,
            "labels": entry(y),
            "inputs": {k: entry(v) for k, v in inputs.items()},
        }

    def step(self, batch, **options):
        stale, self.stale = self.stale, []
        return self.call("step", **dict(batch=batch, index=0, pieces=1, keepGradients=False, allreduce=False, stale=stale) | options)

    def step_in_parts(self, *parts, epoch=0):
        """Computes samples of the file's dataset as micro-batches, and returns their outcomes."""
        return [self.step({"split": "train", "epoch": epoch, "ids": list(ids)}, index=i, pieces=len(parts)) for i, ids in enumerate(parts)]

    def gradient(self):
        """Returns the gradient that an optimizer gets."""
        return self.gradients[: self.total] / (1 if self.description["sumsLoss"] else self.gradients[-3])

    def update(self, rate=0.1, gradients="host", **progress):
        denominator, total = self.gradients[-3].item(), self.total
        if self.description["resident"]:
            self.call("update", rate=rate, denominator=denominator, gradients=gradients, stale=[], progress=progress)
            for name in ("parameters", "optimizer"):
                self.call("download", arena=name, stale=[])
            return
        end = len(self.parameters) - len(self.description["parameters"])
        unused, missed = self.gradients[end:-4] <= 0, self.parameters[end:]
        if self.description["optimizerSize"] is None:
            self.parameters[:total] -= rate * self.gradient()
        else:
            arrays = {name: self.places[name] | {"length": total} for name in ("parameters", "gradients")}
            usage = [{"unused": a, "missed": b} for a, b in zip(unused.tolist(), missed.tolist(), strict=True)] or None
            self.call("apply", **arrays, state=self.places["optimizer"], rate=rate, scale=1 / denominator, usage=usage, progress=progress)
        missed += unused
        self.parameters[total:end] += self.gradients[total:end] / denominator

    def continue_from(self, other):
        self.parameters.copy_(other.parameters)
        self.state.copy_(other.state)
        self.stale = ["parameters", "optimizer"]

    def exported(self):
        path = os.path.join(self.source, "model.safetensors")
        self.call("export", path=path, metadata={}, parameters=self.places["parameters"])
        return load_file(path)


def submit(code, data=None, **settings):
    """Checks a model as the submitting node does, and returns a trainer of its job. `data` stands for --data, as inputs and labels."""
    if data is None:
        settings = dict(ownData=True, inputs=[]) | settings
    else:
        settings["plan"] = {"epochs": 2, "stepSamples": 4, "count": len(data[1]), "batch": Trainer.batch(*data)}
    checked = Trainer(code, **{key: value for key, value in settings.items() if key != "device"}, mode="check").description
    trainer = Trainer(code, **settings, findings=checked["findings"])
    for key in ("parameters", "statistics", "optimizerSize", "frozenSum"):
        assert checked[key] == trainer.description[key], f"the trainers would refuse the job, because '{key}' differs"
    trainer.warnings, trainer.summary = "\n".join(checked["notes"] + checked["differences"]), "\n".join(checked["summary"])
    return trainer


def close(actual, expected):
    torch.testing.assert_close(actual, expected, rtol=1e-4, atol=1e-5)


def flat_gradients(model):
    return torch.cat([(torch.zeros_like(p) if p.grad is None else p.grad).flatten() for p in model.parameters() if p.requires_grad])
