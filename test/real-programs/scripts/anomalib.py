from pathlib import Path

import lightning
import numpy as np
import timm
import torch
from anomalib.data import Folder
from anomalib.engine import Engine
from anomalib.models import Stfpm
from PIL import Image


def write_images(kind, count, brightest):
    Path("images", kind).mkdir(parents=True, exist_ok=True)
    for index in range(count):
        Image.fromarray(np.random.randint(0, brightest, (80, 80, 3), "uint8")).save(f"images/{kind}/{index}.png")


# The hosts cannot download the teacher's weights.
create_model = timm.create_model
timm.create_model = lambda name, **options: create_model(name, **{**options, "pretrained": False})

lightning.seed_everything(0)
write_images("good", 80, 200)
write_images("bad", 8, 256)
data = Folder("parts", "good", "images", abnormal_dir="bad", train_batch_size=8, num_workers=0, seed=1)
model = Stfpm("test_resnet", pre_processor=Stfpm.configure_pre_processor((64, 64)), visualizer=False)
for network in model.model.teacher_model, model.model.student_model:
    network.register_forward_pre_hook(lambda _, inputs: inputs[0].double())
# In float32, even another order of the samples within a batch changes the weights by more than the bound.
Engine(max_epochs=2, precision="64-true").fit(model, datamodule=data)
torch.save(model.model.state_dict(), "weights.pt")
