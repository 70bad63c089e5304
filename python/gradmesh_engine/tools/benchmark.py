"""The transformers that `mesh doctor --gpu` trains with PyTorch. It copies this file, which therefore imports nothing of this package.

As a script under `mesh run`, it trains one of them with DistributedDataParallel and prints the speed. Its arguments are the function that
builds the model, the samples of each rank in a step, the steps to warm up with, and all steps.
"""

import os
import sys
import time

import torch
from torch import distributed, nn
from torch.utils.data import DataLoader, RandomSampler, TensorDataset

_VOCABULARY = 1000
_TOKENS = 128

_ids = torch.randint(_VOCABULARY, (4096, _TOKENS + 1), generator=torch.Generator().manual_seed(0))
train_dataset = TensorDataset(_ids[:, :-1], _ids[:, 1:])


def _transformer(width: int, layers: int) -> nn.Module:
    blocks = [nn.TransformerEncoderLayer(width, width // 32, 4 * width, 0.0, batch_first=True, norm_first=True) for _ in range(layers)]
    return nn.Sequential(nn.Embedding(_VOCABULARY, width), *blocks, nn.Linear(width, _VOCABULARY))


def small() -> nn.Module:
    return _transformer(32, 1)


def large() -> nn.Module:
    return _transformer(512, 6)


def loss(output: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
    return nn.functional.cross_entropy(output.flatten(0, 1), target.flatten())


def _time_ddp(builder: str, batch: int, warm_up: int, steps: int) -> None:
    on_gpu = torch.cuda.is_available()
    device = torch.device("cuda", int(os.environ["LOCAL_RANK"])) if on_gpu else torch.device("cpu")
    if on_gpu:
        torch.cuda.set_device(device)
    distributed.init_process_group("nccl" if on_gpu else "gloo")
    model = nn.parallel.DistributedDataParallel(globals()[builder]().to(device))
    optimizer = torch.optim.SGD(model.parameters(), 0.002, 0.9)
    sampler = RandomSampler(train_dataset, True, batch * steps)
    for step, (inputs, targets) in enumerate(DataLoader(train_dataset, batch, sampler=sampler, pin_memory=on_gpu)):
        if step == warm_up:
            start = _time_when_idle(on_gpu)
        optimizer.zero_grad()
        torch.autograd.backward(loss(model(inputs.to(device, non_blocking=True)), targets.to(device, non_blocking=True)))
        optimizer.step()
    speed = distributed.get_world_size() * batch * (steps - warm_up) / (_time_when_idle(on_gpu) - start)
    if distributed.get_rank() == 0:
        print(f"{speed:.3f} samples/s with PyTorch {torch.__version__} through {distributed.get_backend()}")
    distributed.destroy_process_group()


def _time_when_idle(on_gpu: bool) -> float:
    if on_gpu:
        torch.cuda.synchronize()
    return time.perf_counter()


if __name__ == "__main__":
    _time_ddp(sys.argv[1], *map(int, sys.argv[2:]))
