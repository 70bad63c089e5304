"""Writes files as ordinary scripts do, and reads them again after the last epoch."""

import argparse
import os
import shutil
import time
from pathlib import Path

import torch

import gradmesh

parser = argparse.ArgumentParser()
parser.add_argument("--output_dir", default="out")
parser.add_argument("--epochs", type=int, default=4)
parser.add_argument("--pause-while", help="the main trainer waits in the third epoch while this file exists")
parser.add_argument("--fail", action="store_true")
args = parser.parse_args()

torch.manual_seed(0)
loader = torch.utils.data.DataLoader(torch.randn(24, 4), 6)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
job = gradmesh.attach(model, optimizer)
out = Path(args.output_dir)
shutil.rmtree(out, ignore_errors=True)
for epoch in job.epochs(args.epochs):
    for step in job.steps(loader):
        for inputs in step:
            if epoch == 2 and job.is_main and args.pause_while and os.path.exists(args.pause_while):
                print("the main trainer pauses")
                while os.path.exists(args.pause_while):
                    time.sleep(0.05)
            model(inputs).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    if job.is_main:
        (out / f"epoch-{epoch}").mkdir(parents=True)
        torch.save(torch.tensor(epoch), out / f"epoch-{epoch}/state.pt")
        if epoch > 1:
            shutil.rmtree(out / f"epoch-{epoch - 1}")
        with open("history.txt", "a") as file:
            file.write(f"epoch {epoch}\n")
        if epoch == 0:
            torch.save(torch.tensor(7), "best model (é).pt")
            Path(job.output_dir, "early note").write_text("early")

first = torch.load(out / "epoch-0/state.pt") + torch.load("best model (é).pt")
(Path(__file__).parent / "scores.txt").write_text(f"{first} {Path(job.output_dir, 'early note').read_text()}\n")
for number in range(60):
    Path(job.output_dir, f"{number}.txt").write_text(str(number))
unclosed = open("unclosed.txt", "w")  # noqa: SIM115
unclosed.write("flushed")
if args.fail:
    raise RuntimeError("a fault after the last epoch")
