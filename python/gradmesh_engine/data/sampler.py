"""The sampler that the model's file defines for its training set, and the rules that a script's samplers follow too."""

import functools
from collections.abc import Iterable, Sized
from typing import Any

import torch

from ..errors import UsageError
from ..node.program import Program, seed_generators
from ..user_functions import signature_of
from .batches import tensors_in

# The number of samples by which the nodes compare their data.
DIGEST_SAMPLES = 8
_USAGE = "a torch.utils.data.Sampler with a length, or as def sampler(dataset), which returns one"


class FileSampler:
    """Gives the order of each epoch. Every trainer runs the whole sampler with the same seed, and trains on its share of the positions."""

    def __init__(self, program: Program, dataset: Sized) -> None:
        sampler = program.value("sampler")
        if callable(sampler) and (isinstance(sampler, type) or not isinstance(sampler, Iterable)):
            seed_generators(program.seed)
            sampler = sampler(dataset) if signature_of(sampler).parameters else sampler()
        if not isinstance(sampler, Sized) or not isinstance(sampler, Iterable) or isinstance(sampler, str):
            raise UsageError(f"'sampler' in {program.file} is of type {type(sampler).__name__}; define it as {_USAGE}, or rename it")
        check_unsharded([sampler])
        self._sampler: Any = sampler
        self._seed, self._samples = program.seed, len(dataset)
        self.count = len(sampler)
        # Batches of the next epoch are read ahead.
        self.order = functools.lru_cache(maxsize=2)(self._draw)
        check_repeatable(torch.equal(self.order(0), self._draw(0)))

    def _draw(self, epoch: int) -> torch.Tensor:
        sampler = self._sampler
        seed_samplers([sampler], self._seed, epoch)
        if hasattr(sampler, "set_epoch"):
            sampler.set_epoch(epoch)
        order = torch.tensor([int(index) if hasattr(index, "__index__") else -1 for index in sampler], dtype=torch.int64)
        if len(order) != self.count or self.count == 0:
            raise UsageError(f"the sampler gave {len(order)} samples in epoch {epoch + 1}; it must always give len(sampler), at least 1")
        if order.min() < 0 or order.max() >= self._samples:
            raise UsageError(f"the sampler must give single indices from 0 to {self._samples - 1}; a batch sampler is not supported")
        return order


def seed_samplers(samplers: list[Any], seed: int | str, epoch: int) -> None:
    seed_generators(seed, "sampler", epoch)
    for sampler in samplers:
        if isinstance(getattr(sampler, "generator", None), torch.Generator):
            sampler.generator.manual_seed(torch.initial_seed())


def check_unsharded(samplers: list[Any]) -> None:
    if any(getattr(sampler, "num_replicas", 1) != 1 for sampler in samplers):
        raise UsageError("the sampler gives only one rank's share, but the job divides the samples itself; set num_replicas=1")


def check_repeatable(is_same_again: bool) -> None:
    if not is_same_again:
        raise UsageError(
            "the sampler gives another order each time, even with the same seed, so the trainers would disagree; "
            "draw from the global generators of torch, random or NumPy, or from the sampler's attribute 'generator'"
        )


def digest_text(batch: Any) -> bytes:
    """Returns what a digest covers of a batch. It is only the integers, because floats and pixels may differ slightly between machines."""
    values = [tensor.tolist() if tensor.dtype in (torch.int32, torch.int64) else tensor.dtype for tensor in tensors_in(batch)]
    return "".join(map(repr, values)).encode()
