"""The script that `mesh doctor --gpu` runs. It trains on the GPUs, and then compares the result with a plain loop on the CPU.

Its arguments are `loop` or `trainer` for `mesh train` or `plain` for `mesh python`, and the number of samples in a step. Every step has
all samples, so their order does not matter. With `choice`, it only trains a larger batch for a while, which `mesh python` may divide.
"""

import importlib.util
import sys
import time
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import torch
from torch import nn
from torch.utils.data import DataLoader, StackDataset

_STEPS, _RATE = 4, 0.05
_CHOICE_SECONDS, _CHOICE_STEP_SECONDS = 30, 0.1
_VOCABULARY, _TOKENS, _WIDTH = 100, 16, 32


class LanguageModel(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.embedding = nn.Embedding(_VOCABULARY, _WIDTH)
        self.blocks = nn.Sequential(*(nn.TransformerEncoderLayer(_WIDTH, 2, 2 * _WIDTH, 0.0, batch_first=True) for _ in range(2)))
        self.head = nn.Linear(_WIDTH, _VOCABULARY)

    def forward(self, input_ids: torch.Tensor, labels: torch.Tensor) -> dict[str, torch.Tensor]:
        scores = self.head(self.blocks(self.embedding(input_ids)))
        return {"loss": nn.functional.cross_entropy(scores.flatten(0, 1), labels.flatten())}


def _own_device() -> torch.device:
    return torch.device("cuda" if torch.cuda.is_available() else "cpu")


def _train_plainly(model: nn.Module, samples: Mapping[str, torch.Tensor], device: torch.device) -> None:
    optimizer = torch.optim.SGD(model.to(device).parameters(), _RATE)
    for _ in range(_STEPS):
        model(**{name: tensor.to(device) for name, tensor in samples.items()})["loss"].backward()
        optimizer.step()
        optimizer.zero_grad()


def _train_in_loop(model: nn.Module, samples: Mapping[str, torch.Tensor], count: int) -> None:
    import gradmesh

    device = _own_device()
    optimizer = torch.optim.SGD(model.to(device).parameters(), _RATE)
    loader: DataLoader[Any] = DataLoader(StackDataset(**samples), count, sampler=[*range(count)] * _STEPS)  # type: ignore[arg-type]
    job = gradmesh.attach(model, optimizer)
    for _ in job.epochs(1):
        for step in job.steps(loader, micro_batch_size=2):
            for batch in step:
                model(**{name: tensor.to(device) for name, tensor in batch.items()})["loss"].backward()
            optimizer.step()
            optimizer.zero_grad()


def _train_with_trainer(model: nn.Module, samples: Mapping[str, torch.Tensor], count: int) -> None:
    if not all(importlib.util.find_spec(name) for name in ("transformers", "accelerate")):
        sys.exit("transformers and accelerate are not installed")
    from transformers import TrainingArguments

    from gradmesh.hf import Trainer

    update: dict[str, Any] = {"optim": "sgd", "learning_rate": _RATE, "lr_scheduler_type": "constant", "max_grad_norm": 0}
    quiet: dict[str, Any] = {"save_strategy": "no", "disable_tqdm": True, "report_to": []}
    arguments = TrainingArguments("unused", per_device_train_batch_size=count, num_train_epochs=_STEPS, **update, **quiet)
    Trainer(model, arguments, train_dataset=StackDataset(**samples)).train()  # type: ignore[arg-type]


def _train_for_choice(model: nn.Module, samples: Mapping[str, torch.Tensor]) -> None:
    def time_step(repeats: int) -> float:
        began = time.perf_counter()
        loss = model(**{name: tensor.repeat(repeats, 1) for name, tensor in samples.items()})["loss"]
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        loss.item()
        return time.perf_counter() - began

    optimizer = torch.optim.SGD(model.to(_own_device()).parameters(), _RATE)
    samples, repeats = {name: tensor.to(_own_device()) for name, tensor in samples.items()}, 1
    with ThreadPoolExecutor(1) as pool:
        while min(pool.map(time_step, [repeats] * 2)) < _CHOICE_STEP_SECONDS:
            repeats *= 2
    deadline = time.monotonic() + _CHOICE_SECONDS
    while time.monotonic() < deadline:
        time_step(repeats)


def _weights_of(model: nn.Module) -> torch.Tensor:
    return torch.cat([tensor.flatten().cpu() for tensor in model.state_dict().values()])


def main(kind: str, count: int) -> None:
    tokens = torch.randint(_VOCABULARY, (count, _TOKENS + 1), generator=torch.Generator().manual_seed(0))
    samples = {"input_ids": tokens[:, :-1], "labels": tokens[:, 1:]}
    model = LanguageModel()
    if kind == "choice":
        return _train_for_choice(model, samples)
    if kind == "plain":
        _train_plainly(model, samples, _own_device())
    else:
        (_train_with_trainer if kind == "trainer" else _train_in_loop)(model, samples, count)
    trained = _weights_of(model)

    reference = LanguageModel()
    initial = _weights_of(reference)
    # `mesh python` leaves the calls of another thread whole.
    with ThreadPoolExecutor(1) as pool:
        pool.submit(_train_plainly, reference, samples, torch.device("cpu")).result()
    expected = _weights_of(reference)
    print(f"the update differs from the CPU's by {(trained - expected).norm() / (expected - initial).norm():.3e}")
    return None


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
