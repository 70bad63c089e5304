"""A script with the habits that a pipeline could break. It saves the same files with and without a mesh."""

import json
import sys

import torch
from pipeline_decoder import build, collate, train_dataset
from torch.nn import functional
from torch.utils.data import DataLoader

import gradmesh

torch.manual_seed(0)
model = gradmesh.build(build).to("cpu")
model.blocks[1].register_forward_hook(lambda layer, _inputs, output: functional.dropout(output, 0.2, layer.training))
optimizer = torch.optim.AdamW(model.parameters(), 0.01, eps=1e-3)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 2, 0.5)
scaler = torch.amp.GradScaler("cpu", init_scale=4)
data = train_dataset()
loader = DataLoader(data[:11], batch_size=5, shuffle=True, collate_fn=collate)


def loss_of(tokens, labels):
    return functional.cross_entropy(model(tokens).flatten(0, 1), labels.flatten())


@torch.no_grad()
def validate():
    model.eval()
    loss = loss_of(*collate(data[20:23])).item()
    model.train()
    return loss


job = gradmesh.attach(model, optimizer, scheduler, scaler)
for epoch in job.epochs(2):
    print(f"epoch {epoch} starts from {validate():.3f}")
    for step in job.steps(loader, micro_batch_size=1):
        for tokens, labels in step:
            loss = loss_of(tokens, labels)
            scaler.scale(loss).backward()
        scaler.unscale_(optimizer)
        norm = torch.nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        scaler.step(optimizer)
        scaler.update()
        scheduler.step()
        optimizer.zero_grad()
    print(f"the last micro-batch had the loss {loss.item():.3f}")
    numbers = {"norm": norm.item(), "loss": step.loss, "validation": job.mean(validate())}
    if job.is_main:
        torch.save(model.state_dict(), f"{job.output_dir}/during.pt")
model.load_state_dict({name: 2 * value for name, value in torch.load(f"{job.output_dir}/during.pt").items()})
result = {name: value.flatten().tolist() for name, value in model.state_dict().items() if name != "head.weight"}
result["numbers"] = [*numbers.values(), validate()]
with open(sys.argv[1] if len(sys.argv) > 1 else f"{job.output_dir}/result.json", "w") as file:
    json.dump(result, file)
