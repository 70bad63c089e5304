from pathlib import Path

import lightning
import numpy as np
import rasterio
import torch
from torchgeo.datamodules import EuroSATDataModule
from torchgeo.datasets import EuroSAT
from torchgeo.tasks import Classification

data = EuroSATDataModule(root="scenes", batch_size=32)
# The bands have EuroSAT's statistics. Far outside them, a running variance is so large that its last bit exceeds the suite's bound.
mean, std = (values.numpy().reshape(13, 1, 1) for values in (data.mean, data.std))


def write_images(split, count):
    names = [f"{split}_{index}.tif" for index in range(count)]
    for index, name in enumerate(names):
        folder = Path("scenes", EuroSAT.base_dir, f"class{index % 2}")
        folder.mkdir(parents=True, exist_ok=True)
        with rasterio.open(folder / name, "w", width=64, height=64, count=13, dtype="uint16") as file:
            file.write((mean + std * np.random.uniform(-1, 1 + index % 2, (13, 64, 64))).astype("uint16"))
    Path("scenes", EuroSAT.split_filenames[split]).write_text("\n".join(names))


lightning.seed_everything(0)
write_images("train", 128)
write_images("val", 8)
task = Classification("test_resnet", in_channels=13, num_classes=2, lr=1e-4)
lightning.Trainer(max_epochs=4).fit(task, data)
torch.save(task.state_dict(), "weights.pt")
