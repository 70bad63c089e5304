"""Trains a small network as a script. With `--plain N`, it is instead a reference without gradmesh: one loop, or DiLoCo with N workers."""

import argparse
import copy

import torch
from pace import pace, write_values
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

EPOCHS, LOCAL_STEPS, OUTER_RATE, OUTER_MOMENTUM = 8, 3, 0.7, 0.5

parser = argparse.ArgumentParser()
parser.add_argument("--plain", type=int)
parser.add_argument("--slow-while")
parser.add_argument("--centered", action="store_true", help="subtract the mean of the worker's batch from the inputs")
args = parser.parse_args()

torch.manual_seed(0)
# A batch does not divide evenly among four trainers, and the last one leaves some without a sample.
inputs = torch.randn(111, 3)
loader = DataLoader(TensorDataset(inputs, inputs.sin().sum(1, keepdim=True)), batch_size=10)
model = nn.Sequential(nn.Linear(3, 5), nn.Tanh(), nn.Linear(5, 1))


def optimizer_of(module):
    optimizer = torch.optim.AdamW(module.parameters(), 0.02, weight_decay=0.1)
    return optimizer, torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.98)


def update(module, optimizer, scheduler):
    nn.utils.clip_grad_norm_(module.parameters(), 0.5)
    optimizer.step()
    optimizer.zero_grad()
    scheduler.step()


def train_attached():
    import gradmesh

    optimizer, scheduler = optimizer_of(model)
    job = gradmesh.attach(model, optimizer, scheduler, check=not args.centered)
    for _ in job.epochs(EPOCHS):
        for step in job.steps(loader):
            assert scheduler.last_epoch == step.number
            for x, y in step:
                pace(args.slow_while)
                if args.centered:
                    rows = job.all_gather(x)
                    assert rows[step.offset : step.offset + len(x)].equal(x)
                    x = x - (rows.mean(0) + job.mean(x.mean(0))) / 2
                nn.functional.mse_loss(model(x), y).backward()
            update(model, optimizer, scheduler)
    write_values(job.output_dir, model)


def train_plain(count):
    replicas = [model] if count == 1 else [copy.deepcopy(model) for _ in range(count)]
    optimizers = [optimizer_of(replica) for replica in replicas]
    outer = torch.optim.SGD(model.parameters(), OUTER_RATE, momentum=OUTER_MOMENTUM, nesterov=True)
    samples = torch.zeros(count)
    for number, (all_x, all_y) in enumerate([batch for _ in range(EPOCHS) for batch in loader], 1):
        for index, (x, y) in enumerate(zip(all_x.tensor_split(count), all_y.tensor_split(count), strict=True)):
            if len(x) > 0:
                nn.functional.mse_loss(replicas[index](x - x.mean(0) if args.centered else x), y).backward()
            update(replicas[index], *optimizers[index])
            samples[index] += len(x)
        if count == 1 or number % LOCAL_STEPS > 0:
            continue
        for shared, *own in zip(model.parameters(), *(replica.parameters() for replica in replicas), strict=True):
            shared.grad = sum(weight * (shared - value).detach() for weight, value in zip(samples / samples.sum(), own, strict=True))
        outer.step()
        samples.zero_()
        for replica in replicas:
            replica.load_state_dict(model.state_dict())
    write_values("output", model)


if args.plain is None:
    train_attached()
else:
    train_plain(args.plain)
