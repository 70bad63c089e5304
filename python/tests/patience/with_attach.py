import torch
from problem import BATCH, EPOCHS, PATIENCE, Model, args, report, samples

import gradmesh

model = Model()
optimizer = torch.optim.SGD(model.parameters(), 1)
loader = torch.utils.data.DataLoader(samples, BATCH, shuffle=True)
patience = {"waited": 0}
job = gradmesh.attach(model, optimizer, patience)
for _ in job.epochs(EPOCHS):
    for step in job.steps(loader):
        for labels in step:
            model.train()(labels)["loss"].backward()
        optimizer.step()
        optimizer.zero_grad()
        if job.step == args.stop_at and not job.is_main:
            job.stop()
    loss = model.eval()(None)["loss"].item()
    is_best = job.score(loss, "loss")
    patience["waited"] = 0 if is_best else patience["waited"] + 1
    if is_best and job.is_main:
        torch.save((loss, model.weight), "best.pt")
    if patience["waited"] >= PATIENCE:
        break
report(*torch.load("best.pt"), job.step)
