"""Exports a residual network, trains it on the given batches, and prints the results.

usage: train.py FOLDER SPEC

FOLDER holds the samples and labels in the order of training, as train.f32, train.i32, test.f32 and test.i32. SPEC is JSON with shape,
classes, widths, blocks, batch, lr, gamma, stepSize, momentum and weightDecay. The rate is multiplied by gamma after every stepSize steps.
The script writes FOLDER/net.onnx, and prints the loss of each step and the test accuracy as JSON, in single and in double precision.
"""

import copy
import json
import sys

import torch
import torch.nn.functional as F
from models import export, resnet


def read(folder, part, shape):
    data = torch.from_file(f"{folder}/{part}.f32", size=size(f"{folder}/{part}.f32"), dtype=torch.float32).reshape(-1, *shape)
    labels = torch.from_file(f"{folder}/{part}.i32", size=size(f"{folder}/{part}.i32"), dtype=torch.int32).long()
    return data, labels


def size(path):
    with open(path, "rb") as file:
        return file.seek(0, 2) // 4


def main(folder, spec):
    torch.set_num_threads(1)
    torch.manual_seed(3)
    model = resnet(spec["classes"], spec["widths"], spec["blocks"], spec["shape"][0])
    model.train()
    export(model, torch.randn(2, *spec["shape"]), f"{folder}/net.onnx")
    # Exporting ran the model and so moved its running statistics, here and in the file alike.
    exact = copy.deepcopy(model).double()
    print(json.dumps({"single": train(model, folder, spec), "double": train(exact, folder, spec)}))


def train(model, folder, spec):
    """Trains for an epoch, in the model's own precision."""
    kind = next(model.parameters()).dtype
    optimizer = torch.optim.SGD(model.parameters(), spec["lr"], spec["momentum"], weight_decay=spec["weightDecay"])
    schedule = torch.optim.lr_scheduler.StepLR(optimizer, spec["stepSize"], spec["gamma"])
    data, labels = read(folder, "train", spec["shape"])
    losses = []
    for at in range(0, len(labels), spec["batch"]):
        optimizer.zero_grad()
        loss = F.cross_entropy(model(data[at : at + spec["batch"]].to(kind)), labels[at : at + spec["batch"]])
        loss.backward()
        optimizer.step()
        schedule.step()
        losses.append(loss.item())
    model.eval()
    data, labels = read(folder, "test", spec["shape"])
    with torch.no_grad():
        hits = sum(
            (model(data[at : at + 256].to(kind)).argmax(1) == labels[at : at + 256]).sum().item() for at in range(0, len(labels), 256)
        )
    return {"losses": losses, "accuracy": hits / len(labels)}


if __name__ == "__main__":
    main(sys.argv[1], json.loads(sys.argv[2]))
