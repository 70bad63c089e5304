"""A script with the habits that sharding could break. It saves the same files with and without a mesh."""

import copy
import json
import sys

import torch
from shard_tagger import build, train_dataset
from torch.nn import functional
from torch.nn.utils import clip_grad_norm_
from torch.utils.data import DataLoader, Subset

import gradmesh

torch.manual_seed(0)
model = gradmesh.build(build).to("cpu")
torch.manual_seed(0)
average = build().requires_grad_(False)
# These are no longer the module's parameters after attach().
parameters = [p for p in model.parameters() if p.requires_grad]
optimizer = torch.optim.AdamW(parameters, 0.01, eps=1e-4)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 2, 0.5)
data = train_dataset()
loader = DataLoader(Subset(data, range(11)), batch_size=5, shuffle=True)


def loss_of(module, tokens, labels):
    return functional.cross_entropy(module(tokens).transpose(1, 2), labels)


@torch.inference_mode()
def validate(module):
    return loss_of(module, *data[20:]).item()


job = gradmesh.attach(model, optimizer, scheduler, average)
for epoch in job.epochs(2):
    print(f"epoch {epoch} starts from {validate(model):.3f}")
    for step in job.steps(loader, micro_batch_size=2):
        for tokens, labels in step:
            loss_of(model, tokens, labels).backward()
        norm = clip_grad_norm_(parameters, 0.5)
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
        for own, trained in zip(average.state_dict().values(), model.state_dict().values(), strict=True):
            own.lerp_(trained, 0.5)
    numbers = {"norm": norm.item(), "loss": step.loss, "validation": job.mean(validate(average))}
    if job.is_main:
        torch.save(model.state_dict(), f"{job.output_dir}/during.pt")
model.load_state_dict(copy.deepcopy(average.state_dict()))
tensors = {f"during.{name}": value for name, value in torch.load(f"{job.output_dir}/during.pt").items()} | model.state_dict()
result = {name: value.flatten().tolist() for name, value in tensors.items() if value.dtype == torch.float32}
result["numbers"] = [*numbers.values(), validate(model), sum(p.square().sum() for p in parameters).item() / 100]
with open(sys.argv[1] if len(sys.argv) > 1 else f"{job.output_dir}/result.json", "w") as file:
    json.dump(result, file)
