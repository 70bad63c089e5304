"""Each sample raises its own weight. From step 43 on, the script spoils its weights and fails, in the inner loop or after it."""

import json
import sys
import time
from pathlib import Path

import torch

import gradmesh

fault, marks = sys.argv[1], Path(sys.argv[2])
model = torch.nn.Embedding.from_pretrained(torch.zeros(800, 1), freeze=False)
optimizer = torch.optim.SGD(model.parameters(), 1)
scheduler = torch.optim.lr_scheduler.ConstantLR(optimizer, 1)
job = gradmesh.attach(model, optimizer, scheduler)
for _ in job.epochs(1):
    for step in job.steps(torch.utils.data.DataLoader(range(800), batch_size=4)):
        scheduler.step()
        is_due = step.number >= 43 and not (marks / "fixed").exists()
        for samples in step:
            time.sleep(0.01)
            if is_due and fault == "mistake":
                model.weight.data.sub_(1000)
                raise ValueError("a mistake")
            (-model(samples).mean()).backward()
        optimizer.step()
        if is_due and (fault == "update" or (fault == "main" and job.is_main)):
            model.weight.detach().sub_(1000)
            raise ValueError("a mistake")
        optimizer.zero_grad()
(marks / "result.json").write_text(json.dumps({"weights": model.weight.flatten().tolist(), "seen": scheduler.last_epoch}))
