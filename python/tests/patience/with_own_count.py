"""Validates every 5 steps of one long epoch, and counts its patience without `job.score`."""

import torch
from problem import BATCH, EPOCH_STEPS, EPOCHS, Model, args, samples

import gradmesh

model = Model()
optimizer = torch.optim.SGD(model.parameters(), 1)
loader = torch.utils.data.DataLoader(samples.repeat(EPOCHS), BATCH)
patience = {"best": float("inf"), "waited": 0}
job = gradmesh.attach(model, optimizer, patience)
for _ in job.epochs(2):
    has_ended = False
    for step in job.steps(loader):
        for labels in step:
            model.train()(labels)["loss"].backward()
        optimizer.step()
        optimizer.zero_grad()
        if job.step % EPOCH_STEPS == 0:
            loss = model.eval()(None)["loss"].item()
            patience.update(waited=0 if loss < patience["best"] else patience["waited"] + 1, best=min(loss, patience["best"]))
            has_ended = patience["waited"] >= 3
            if has_ended and "stop" in args.ends_with:
                job.stop()
            if has_ended and "break" in args.ends_with:
                break
    if has_ended and args.ends_with == "break":
        break
