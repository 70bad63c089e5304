"""Fine-tunes timm's ResNet-18 on Zalando's Fashion-MNIST."""

import gzip
import os
from pathlib import Path

import timm
import torch
from torch.utils.data import TensorDataset


def build():
    # A rounding error can flip a ReLU or a maximum, and then a plain loop differs from itself by several percent of the update when the
    # samples of its batches are reordered. With smooth layers, it differs by 3e-6.
    model = timm.create_model("resnet18.a1_in1k", pretrained=True, num_classes=10, in_chans=1)
    for module in list(model.modules()):
        for name, child in module.named_children():
            if isinstance(child, torch.nn.ReLU):
                setattr(module, name, torch.nn.Softplus(beta=10))
    model.maxpool = torch.nn.AvgPool2d(3, stride=2, padding=1)
    return model


def optimizer(model, lr):
    backbone = [parameter for name, parameter in model.named_parameters() if not name.startswith("fc.")]
    return torch.optim.SGD([{"params": model.fc.parameters()}, {"params": backbone, "lr": lr / 200}], lr, momentum=0.9, weight_decay=1e-4)


def read(name, header, count):
    with gzip.open(Path(os.environ["FASHION_MNIST"], name)) as file:
        return torch.frombuffer(bytearray(file.read(header + count)[header:]), dtype=torch.uint8)


def split(prefix, count):
    images = read(f"{prefix}-images-idx3-ubyte.gz", 16, count * 784).view(count, 1, 28, 28)
    pixels = torch.nn.functional.interpolate((images / 255 - 0.286) / 0.353, size=40, mode="bilinear")
    return TensorDataset(pixels, read(f"{prefix}-labels-idx1-ubyte.gz", 8, count).long())


def train_dataset():
    return split("train", 576)


def test_dataset():
    return split("t10k", 200)
