"""Fits a line with a plain loop or a framework, and writes what its validation, its files and its moving average have seen."""

import argparse
import glob
import json
import os
import time

import torch
from pace import pace
from torch import nn
from torch.utils.data import DataLoader

import gradmesh

EPOCHS, BATCH, STEPS, RATE = 6, 12, 120, 0.2

parser = argparse.ArgumentParser()
parser.add_argument("framework")
parser.add_argument("--slow-while")
parser.add_argument("--straggler", default="", help="the name of a slow node")
args = parser.parse_args()

torch.manual_seed(0)
inputs = torch.randn(STEPS // EPOCHS * BATCH, 2)
# The noise makes the replicas differ.
targets = inputs @ torch.tensor([[2.0], [-3.0]]) + 1 + 0.05 * torch.randn(len(inputs), 1)
samples = [{"x": x, "labels": y} for x, y in zip(inputs, targets, strict=True)]
loader = DataLoader(samples, BATCH, shuffle=True)
seen = {}


class Line(nn.Module):
    def __init__(self):
        super().__init__()
        self.linear, self.norm = nn.Linear(2, 1), nn.BatchNorm1d(1, affine=False)

    def forward(self, x, labels):
        assert self.norm.running_var > 0
        self.norm(0.01 * x[:, None])
        if self.training:
            pace(args.slow_while)
            time.sleep(0.2 if args.straggler == os.environ.get("GRADMESH_TEST_NODE") else 0.01)
        return {"loss": nn.functional.mse_loss(self.linear(x), labels)}


def line_in(state):
    return [value for part in ("weight", "bias") for name in state if name.endswith(part) for value in state[name].flatten().tolist()]


model = Line()
optimizer = torch.optim.SGD(model.parameters(), RATE)
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / STEPS)


def note_validation():
    """The model cannot note it, because another trainer may compute the only batch."""
    seen["validated"] = line_in(model.state_dict())


@torch.no_grad()
def validate():
    note_validation()
    loss = model.eval()(inputs, targets)["loss"].item()
    model.train()
    return loss


def loop():
    average = torch.optim.swa_utils.AveragedModel(model, multi_avg_fn=torch.optim.swa_utils.get_ema_multi_avg_fn(0.9))
    job = gradmesh.attach(model, optimizer, scheduler, average)
    for _ in job.epochs(EPOCHS):
        for step in job.steps(loader):
            for batch in step:
                model(**batch)["loss"].backward()
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()
            average.update_parameters(model)
        job.score(validate(), "val_loss")
        if job.is_main:
            torch.save(model.state_dict(), "last.pt")
    seen["average"] = line_in(average.state_dict())
    return job.step, torch.load("last.pt")


def accelerate():
    from gradmesh.accelerate import Accelerator

    accelerator = Accelerator(cpu=True)
    own_model, own_optimizer, own_loader, own_scheduler = accelerator.prepare(model, optimizer, loader, scheduler)
    for _ in accelerator.epochs(EPOCHS):
        for step in accelerator.steps(own_loader):
            for batch in step:
                accelerator.backward(own_model(**batch)["loss"])
            own_optimizer.step()
            own_optimizer.zero_grad()
            own_scheduler.step()
        accelerator.job.score(validate(), "val_loss")
        accelerator.save(model.state_dict(), "last.pt")
    return accelerator.job.step, torch.load("last.pt")


def transformers():
    from safetensors.torch import load_file
    from transformers import TrainerCallback, TrainingArguments

    from gradmesh.hf import Trainer

    class Watch(TrainerCallback):
        def on_evaluate(self, *_, **__):
            note_validation()

    sizes = dict(num_train_epochs=EPOCHS, per_device_train_batch_size=BATCH, per_device_eval_batch_size=len(samples))
    arguments = TrainingArguments("saved", eval_strategy="epoch", save_strategy="epoch", max_grad_norm=0, use_cpu=True, **sizes)
    trainer = Trainer(model, arguments, train_dataset=samples, eval_dataset=samples, optimizers=(optimizer, scheduler))
    trainer.add_callback(Watch)
    trainer.train()
    return trainer.state.global_step, load_file(f"saved/checkpoint-{STEPS}/model.safetensors")


def lightning():
    import pytorch_lightning as pl

    from gradmesh.lightning import Strategy

    class Module(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = model

        def training_step(self, batch):
            return self.model(**batch)["loss"]

        def validation_step(self, batch):
            self.log("val_loss", self.model(**batch)["loss"])

        def on_validation_end(self):
            note_validation()

        def configure_optimizers(self):
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    saving = pl.callbacks.ModelCheckpoint("saved", monitor="val_loss", save_top_k=-1)
    trainer = pl.Trainer(strategy=Strategy(), max_epochs=EPOCHS, callbacks=[saving], logger=False, enable_progress_bar=False)
    trainer.fit(Module(), loader, DataLoader(samples, len(samples)))
    last = max(glob.glob(f"saved/*step={STEPS}*"), key=os.path.getmtime)
    return trainer.global_step, torch.load(last, weights_only=False)["state_dict"]


step, saved = {"loop": loop, "accelerate": accelerate, "transformers": transformers, "lightning": lightning}[args.framework]()
result = seen | {"steps": [step, scheduler.last_epoch], "saved": line_in(saved), "final": line_in(model.state_dict())}
with open("result.json", "w") as file:
    json.dump(result | {"loss": validate()}, file)
