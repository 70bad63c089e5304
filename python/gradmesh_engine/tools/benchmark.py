"""The models that `mesh doctor --gpu` times with PyTorch. It copies this file, which therefore imports nothing of this package.

As a script, it trains one of them and prints the speed. Its arguments are the function that builds the model, the samples of each process
in a step, the steps to warm up with, and all steps. It uses DistributedDataParallel under `mesh run`, or if a number of ranks follows.
"""

import itertools
import os
import sys
import tempfile
import time
from collections.abc import Iterable, Sequence

import torch
from torch import distributed, nn
from torch.utils.data import DataLoader, RandomSampler, TensorDataset

_VOCABULARY = 1000
_TOKENS = 128
_PIXELS = 128

_ids = torch.randint(_VOCABULARY, (4096, _TOKENS + 1), generator=torch.Generator().manual_seed(0))
train_dataset = TensorDataset(_ids[:, :-1], _ids[:, 1:])


def _transformer(width: int, layers: int) -> nn.Module:
    blocks = [nn.TransformerEncoderLayer(width, width // 32, 4 * width, 0.0, batch_first=True, norm_first=True) for _ in range(layers)]
    return nn.Sequential(nn.Embedding(_VOCABULARY, width), *blocks, nn.Linear(width, _VOCABULARY))


def small() -> nn.Module:
    return _transformer(32, 1)


def large() -> nn.Module:
    return _transformer(512, 6)


class _Residual(nn.Module):
    def __init__(self, inputs: int, width: int) -> None:
        super().__init__()
        stride = width // inputs
        self.branch = nn.Sequential(_convolution(inputs, width, 3, stride), nn.ReLU(inplace=True), _convolution(width, width, 3, 1))
        self.shortcut = nn.Identity() if stride == 1 else _convolution(inputs, width, 1, stride)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return torch.relu(self.branch(x) + self.shortcut(x))


def _convolution(inputs: int, width: int, size: int, stride: int) -> nn.Module:
    return nn.Sequential(nn.Conv2d(inputs, width, size, stride, size // 2, bias=False), nn.BatchNorm2d(width))


def resnet() -> nn.Module:
    """Returns ResNet-18."""
    blocks = itertools.starmap(_Residual, itertools.pairwise((64, 64, 64, 128, 128, 256, 256, 512, 512)))
    stem = _convolution(3, 64, 7, 2), nn.ReLU(inplace=True), nn.MaxPool2d(3, 2, 1)
    return nn.Sequential(*stem, *blocks, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(512, _VOCABULARY))


def loss(output: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
    return nn.functional.cross_entropy(output.flatten(0, -2), target.flatten())


def _batches(builder: str, batch: int, steps: int, device: torch.device) -> Iterable[Sequence[torch.Tensor]]:
    if builder == "resnet":
        # One process could not load images as fast as several GPUs train on them.
        return itertools.repeat((torch.rand(batch, 3, _PIXELS, _PIXELS).to(device), torch.randint(_VOCABULARY, (batch,)).to(device)), steps)
    return DataLoader(train_dataset, batch, sampler=RandomSampler(train_dataset, True, batch * steps), pin_memory=device.type == "cuda")


def _time_steps(builder: str, batch: int, warm_up: int, steps: int, store: str = "env://") -> None:
    on_gpu, has_ranks = torch.cuda.is_available(), "LOCAL_RANK" in os.environ
    device = torch.device("cuda", int(os.environ.get("LOCAL_RANK", "0"))) if on_gpu else torch.device("cpu")
    if on_gpu:
        torch.cuda.set_device(device)
    model = globals()[builder]().to(device)
    if has_ranks:
        distributed.init_process_group("nccl" if on_gpu else "gloo", store)
        model = nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.SGD(model.parameters(), 0.002, 0.9)
    for step, (inputs, targets) in enumerate(_batches(builder, batch, steps, device)):
        if step == warm_up:
            start = _time_when_idle(on_gpu)
        optimizer.zero_grad()
        torch.autograd.backward(loss(model(inputs.to(device, non_blocking=True)), targets.to(device, non_blocking=True)))
        optimizer.step()
    speed = batch * (steps - warm_up) / (_time_when_idle(on_gpu) - start)
    if not has_ranks:
        print(f"{speed:.3f} samples/s with PyTorch {torch.__version__}")
        return
    if distributed.get_rank() == 0:
        print(f"{distributed.get_world_size() * speed:.3f} samples/s with PyTorch {torch.__version__} through {distributed.get_backend()}")
    distributed.destroy_process_group()


def _time_when_idle(on_gpu: bool) -> float:
    if on_gpu:
        torch.cuda.synchronize()
    return time.perf_counter()


def _time_rank(rank: int, store: str, builder: str, batch: int, warm_up: int, steps: int) -> None:
    os.environ.update(LOCAL_RANK=str(rank), NCCL_SOCKET_IFNAME="lo", GLOO_SOCKET_IFNAME="lo")
    _time_steps(builder, batch, warm_up, steps, f"{store}&rank={rank}")


def _main(builder: str, batch: int, warm_up: int, steps: int, ranks: int | None = None) -> None:
    if ranks is None:
        _time_steps(builder, batch, warm_up, steps)
        return
    # The store of torchrun would listen on all networks.
    with tempfile.TemporaryDirectory() as folder:
        torch.multiprocessing.spawn(_time_rank, (f"file://{folder}/store?world_size={ranks}", builder, batch, warm_up, steps), ranks)  # type: ignore[attr-defined,no-untyped-call]


if __name__ == "__main__":
    _main(sys.argv[1], *map(int, sys.argv[2:]))
