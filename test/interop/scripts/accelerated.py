"""Trains with Accelerate, which finds its rank in torchrun's variables."""

import os

import torch
from accelerate import Accelerator
from network import batch, build

accelerator = Accelerator(cpu=True)
rank, world = accelerator.process_index, accelerator.num_processes
print(f"world {world}, token {len(os.environ['TOKEN'])}")
model = build()
model, optimizer = accelerator.prepare(model, torch.optim.AdamW(model.parameters(), lr=0.01))
for step in range(20):
    inputs, labels = batch(step)
    optimizer.zero_grad()
    accelerator.backward(torch.nn.functional.cross_entropy(model(inputs[rank::world]), labels[rank::world]))
    optimizer.step()
accelerator.save({"model": accelerator.unwrap_model(model).state_dict()}, os.path.join(os.environ["GRADMESH_CHECKPOINT_DIR"], "last.pt"))
accelerator.end_training()
