"""Writes a model, pretrained weights and data for fine-tuning.test.ts into a folder, and prints the results of one step in PyTorch."""

import json
import sys
from pathlib import Path

import numpy as np
import torch
from safetensors.torch import save_file
from torch import nn
from torch.nn import functional as F

IGNORED = 255


class Net(nn.Module):
    def __init__(self, classes: int) -> None:
        super().__init__()
        self.conv = nn.Conv2d(1, 4, 3, bias=False)
        self.norm = nn.BatchNorm2d(4)
        # Only its name shows how a square weight is stored.
        self.query = nn.Linear(4, 4, bias=False)
        self.fc = nn.Linear(16, classes)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        rows = self.norm(self.conv(x)).relu().flatten(2)
        return self.fc(self.query(rows).tanh().flatten(1))


folder = Path(sys.argv[1])
torch.manual_seed(0)
x = torch.randn(16, 1, 4, 4)
y = torch.tensor([0, 1, 2, IGNORED] * 4)
np.savez(folder / "data.npz", x_train=x.numpy(), y_train=y.numpy(), x_test=x.numpy(), y_test=y.numpy())
options = {"input_names": ["data"], "dynamic_axes": {"data": {0: "N"}}, "training": torch.onnx.TrainingMode.TRAINING}
torch.onnx.export(Net(5), (x,), folder / "net.onnx", dynamo=False, **options)

model = Net(5)
model(x)
save_file(model.bfloat16().state_dict(), folder / "pretrained.safetensors")
loss = F.cross_entropy(model.float()(x), y, ignore_index=IGNORED, label_smoothing=0.2)
loss.backward()
torch.optim.SGD(model.parameters(), lr=0.5).step()
scores = model.eval()(x)
results = {
    "loss": loss.item(),
    "weights": {name: value.flatten().tolist() for name, value in model.state_dict().items() if value.ndim > 0},
    "testLoss": F.cross_entropy(scores, y, ignore_index=IGNORED).item(),
    "accuracy": (scores.argmax(1) == y)[y != IGNORED].float().mean().item(),
    "threeClasses": {name: list(value.shape) for name, value in Net(3).state_dict().items()},
}
print(json.dumps(results))
