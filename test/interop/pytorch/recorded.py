"""Exports a module with gradmesh.export through each of PyTorch's exporters, and records what one step of PyTorch does to it.

usage: recorded.py FOLDER
"""

import copy
import json
import sys
import warnings
from pathlib import Path
from unittest import mock

import torch
import torch.nn as nn
import torch.nn.functional as F

sys.path.insert(0, str(Path(__file__).parents[3] / "python"))
from gradmesh._export import export


class Particular(nn.Module):
    """Has everything that a plain export loses."""

    def __init__(self, detaches):
        super().__init__()
        self.detaches = detaches
        self.words = nn.Embedding(7, 4, padding_idx=2)
        self.fixed = nn.Linear(4, 4).requires_grad_(False)
        self.training_norm, self.evaluating_norm = nn.BatchNorm1d(4, momentum=0.3), nn.BatchNorm1d(4).eval()
        self.frozen_norm = nn.BatchNorm1d(4).requires_grad_(False)
        self.register_buffer("gain", torch.rand(4) + 0.5)
        self.head = nn.Linear(4, 7, bias=False)
        self.head.weight = self.words.weight

    def forward(self, ids):
        x = self.fixed(self.words(ids) * self.gain).transpose(1, 2)
        x = self.evaluating_norm(self.training_norm(self.frozen_norm(x).tanh()).tanh()).transpose(1, 2)
        return self.head(x * x.detach() if self.detaches else x).mean(1)


def only_older(*args, original=torch.onnx.export, **settings):
    if settings["dynamo"]:
        raise ModuleNotFoundError("No module named 'onnxscript'")
    return original(*args, **settings)


def main(folder):
    torch.set_num_threads(1)
    warnings.simplefilter("ignore")
    torch.manual_seed(3)
    data, labels = torch.tensor([[1, 2, 2], [3, 0, 6], [2, 5, 4]]), torch.tensor([0, 3, 6])
    for name, exporter in (("newer", torch.onnx.export), ("older", only_older)):
        model = Particular(detaches=name == "newer")
        before = copy.deepcopy(model)
        with mock.patch("torch.onnx.export", exporter):
            export(model, {"ids": data[:1]} if name == "newer" else data[:1], f"{folder}/{name}.onnx")
        assert [m.training for m in model.modules()] == [m.training for m in before.modules()]
        assert all(torch.equal(a, b) for a, b in zip(model.buffers(), before.buffers(), strict=True))
        loss = F.cross_entropy(model(data), labels, reduction="sum")
        loss.backward()

        def flat(tensor):
            return tensor.flatten().tolist()

        result = {
            "shape": list(data.shape),
            "data": flat(data),
            "labels": flat(labels),
            "loss": loss.item(),
            "parameters": {n: {"value": flat(p), "gradient": flat(p.grad)} for n, p in model.named_parameters() if p.requires_grad},
            "statistics": {n: flat(b) for n, b in model.named_buffers() if "running" in n and "evaluating" not in n},
        }
        Path(f"{folder}/{name}.json").write_text(json.dumps(result))


if __name__ == "__main__":
    main(sys.argv[1])
