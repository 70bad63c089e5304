"""The script with which `mesh doctor --gpu --mesh` measures memory in bfloat16, while one of its trainers is killed and comes back.

Its arguments are `attach` or `ddp`, the model's width, and the number of GPUs. It prints its results as JSON.
"""

import json
import os
import signal
import sys
import time
from typing import Any

import torch
from torch import distributed, nn
from torch.utils.data import DataLoader, TensorDataset

_LAYERS = 8
_UPDATES = 6
# While a trainer is missing, each step takes a second and changes nothing.
_MAX_STEPS = 300
_SAMPLES_PER_GPU = 4
_FATAL_STEP = 3
_MICRO_BATCH = 2


def _build(width: int, gpus: int) -> tuple[nn.Module, torch.optim.Optimizer, torch.Tensor]:
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(width, width) for _ in range(_LAYERS))).to("cuda", torch.bfloat16)
    # With so large an epsilon, an update shows the size of its gradient.
    optimizer = torch.optim.AdamW(model.parameters(), 0.01, eps=1, weight_decay=0, fused=True)
    return model, optimizer, torch.randn(_SAMPLES_PER_GPU * gpus, width).bfloat16()


def _backward(model: nn.Module, inputs: torch.Tensor) -> None:
    (model(inputs.cuda()).float() - 1).square().sum(1).mean().backward()


def _weights_of(model: nn.Module) -> torch.Tensor:
    return torch.cat([parameter.detach().cpu().flatten() for parameter in model.parameters()]).float()


def _train_plainly(model: nn.Module, optimizer: torch.optim.Optimizer, inputs: torch.Tensor) -> None:
    for _ in range(_UPDATES):
        _backward(model, inputs)
        optimizer.step()
        optimizer.zero_grad()


def _measure_ddp(width: int, gpus: int) -> dict[str, float]:
    """One rank is enough, because its memory does not depend on the number of ranks."""
    distributed.init_process_group("nccl")
    model, optimizer, inputs = _build(width, gpus)
    _train_plainly(nn.parallel.DistributedDataParallel(model), optimizer, inputs[:_MICRO_BATCH])
    distributed.destroy_process_group()
    return {"peakBytes": torch.cuda.max_memory_allocated()}


def _measure_attached(width: int, gpus: int) -> dict[str, float]:
    import gradmesh

    model, optimizer, inputs = _build(width, gpus)
    count = len(inputs)
    loader: DataLoader[Any] = DataLoader(TensorDataset(torch.arange(count), inputs), count, sampler=[*range(count)] * _MAX_STEPS)
    progress = {"updates": 0}
    job = gradmesh.attach(model, optimizer, progress)
    is_victim = False
    for _ in job.epochs(1):
        for step in job.steps(loader, micro_batch_size=_MICRO_BATCH):
            for indices, batch in step:
                # This picks one trainer, and never the process that replaces it.
                is_victim |= step.number == 0 and not step.is_trial and count - 1 in indices
                if is_victim and step.number == _FATAL_STEP:
                    os.kill(os.getpid(), signal.SIGKILL)
                _backward(model, batch)
            peaks = job.gather(torch.cuda.max_memory_allocated())
            if len(peaks) == gpus:
                optimizer.step()
                progress["updates"] += 1
            else:
                time.sleep(1)
            optimizer.zero_grad()
            if progress["updates"] == _UPDATES:
                break

    reference, optimizer, inputs = _build(width, gpus)
    initial = _weights_of(reference)
    _train_plainly(reference, optimizer, inputs)
    expected = _weights_of(reference)
    error = (_weights_of(model) - expected).norm() / (expected - initial).norm()
    return {"peakBytes": max(peaks), "parameters": len(initial), "trainers": len(peaks), "updateError": float(error.nan_to_num(1))}


if __name__ == "__main__":
    measure = _measure_ddp if sys.argv[1] == "ddp" else _measure_attached
    print("measured", json.dumps(measure(int(sys.argv[2]), int(sys.argv[3]))))
