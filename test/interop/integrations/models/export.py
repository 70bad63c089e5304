"""Writes the inputs of export.test.ts, and runs the exported files with ONNX Runtime and PyTorch."""

import json
import struct
import sys

import numpy as np
import onnx
import onnxruntime as ort
import pandas as pd
import torch
from PIL import Image
from torch import nn


class Net(nn.Module):
    """Has batch normalization, a buffer, and a layer with weights that may be tied to another's."""

    def __init__(self, tied):
        super().__init__()
        self.features = nn.Sequential(nn.Conv2d(1, 4, 5, 3), nn.BatchNorm2d(4), nn.ReLU(), nn.Flatten(), nn.Linear(256, 10))
        self.first, self.second = nn.Linear(10, 10), nn.Linear(10, 10)
        if tied:
            self.second.weight = self.first.weight
        self.register_buffer("gain", torch.full((10,), 0.5))
        self.register_buffer("shift", torch.full((10,), 0.25), persistent=False)

    def forward(self, x):
        return self.second(self.first(self.features(x)) * self.gain + self.shift)


def prepare(folder):
    example = (torch.zeros(2, 1, 28, 28),)
    older = {"dynamo": False, "input_names": ["data"], "dynamic_axes": {"data": {0: "batch"}}}
    torch.onnx.export(
        Net(True), example, f"{folder}/older.onnx", training=torch.onnx.TrainingMode.TRAINING, do_constant_folding=False, **older
    )
    torch.onnx.export(Net(False), example, f"{folder}/folded.onnx", **older)
    newer = {"dynamo": True, "optimize": False, "verbose": False, "dynamic_shapes": ({0: "batch"},)}
    torch.onnx.export(Net(False).eval(), example, f"{folder}/newer.onnx", **newer)
    rows = range(24)
    table = {
        "data": [None if i % 5 == 0 else 1e6 + i / 8 for i in rows],
        "ward": [["a", "é", None][i % 3] for i in rows],
        "floor": pd.array([[1, 2, 7, None][i % 4] for i in rows], dtype="Int64"),
        "pair": [[float(i), float(i % 2)] for i in rows],
        "label": [["ill", "well"][i % 2] for i in rows],
    }
    pd.DataFrame(table).to_parquet(f"{folder}/table.parquet")


def run(path, feeds):
    onnx.checker.check_model(path, full_check=True)
    return ort.InferenceSession(path).run(None, feeds)[0]


def read_safetensors(path):
    with open(path, "rb") as file:
        header = json.loads(file.read(struct.unpack("<Q", file.read(8))[0]))
        data = file.read()
    del header["__metadata__"]
    types = {"F32": np.float32, "I64": np.int64}
    return {
        name: torch.tensor(np.frombuffer(data[slice(*entry["data_offsets"])], types[entry["dtype"]]).reshape(entry["shape"]))
        for name, entry in header.items()
    }


def check(folder, images):
    results = {}
    for name, paths in images.items():
        pixels = [np.atleast_3d(np.array(Image.open(path)))[None] for path in paths]
        results[name] = [value for image in pixels for value in run(f"{folder}/{name}.onnx", {"data": image})[0].tolist()]

    table = pd.read_parquet(f"{folder}/table.parquet")
    feeds = {name: table[name].to_numpy("float64", na_value=np.nan) for name in ("data", "floor")}
    feeds |= {"ward": table["ward"].fillna("").to_numpy(object), "pair": np.stack(table["pair"])}
    results["table"] = run(f"{folder}/table.onnx", feeds).ravel().tolist()
    results["classNames"] = json.loads(ort.InferenceSession(f"{folder}/table.onnx").get_modelmeta().custom_metadata_map["class_names"])

    x = torch.rand(3, 1, 28, 28)
    for name in ("older", "newer"):
        net, weights = Net(name == "older").eval(), read_safetensors(f"{folder}/{name}.safetensors")
        net.load_state_dict(weights, strict=True)
        session = ort.InferenceSession(f"{folder}/{name}/model.onnx")
        expected = session.run(None, {session.get_inputs()[0].name: x.numpy()})[0]
        results[name] = {
            "sameKeys": sorted(weights) == sorted(net.state_dict()),
            "error": float(np.abs(net(x).detach().numpy() - expected).max()),
            "batches": int(net.features[1].num_batches_tracked),
            "meanMoved": bool(net.features[1].running_mean.abs().max() > 0),
        }
    print(json.dumps(results))


if __name__ == "__main__":
    torch.manual_seed(0)
    if len(sys.argv) == 2:
        prepare(sys.argv[1])
    else:
        check(sys.argv[1], json.loads(sys.argv[2]))
