"""Reads the samples of a script's DataLoader by their positions in an epoch."""

import functools
import hashlib
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch.utils.data import DataLoader, IterableDataset

from ..batches import IGNORED, is_index, tensors_in
from ..errors import UsageError
from ..program import seed_generators
from ..read_ahead import ReadAhead

# An epoch, and positions in its order.
Key = tuple[int, tuple[int, ...]]

_DIGEST_SAMPLES = 8


class Samples:
    """Every trainer runs the loader's whole batch sampler with the same seed, and reads only its own part of each batch."""

    def __init__(self, loader: Any, seed: int) -> None:
        if not isinstance(loader, DataLoader):
            raise UsageError(f"job.steps() takes a DataLoader, not a {type(loader).__name__}; wrap the loop in tqdm instead of the loader")
        if isinstance(loader.dataset, IterableDataset) or loader.batch_sampler is None:
            raise UsageError("job.steps() needs a DataLoader with a batch size over a Dataset with __getitem__; use mesh run for a stream")
        self.loader = loader
        self._seed = seed
        self._samplers = [loader.batch_sampler, getattr(loader.batch_sampler, "sampler", None)]
        if any(getattr(sampler, "num_replicas", 1) != 1 for sampler in self._samplers):
            raise UsageError("the sampler gives only one rank's share, but the job divides the samples itself; set num_replicas=1")
        # Batches of the next epoch are read ahead.
        self._order = functools.lru_cache(maxsize=2)(self._checked_order)
        first, self.batch_size = self._draw(0)
        self.count = len(first)
        if not torch.equal(first, self._order(0)):
            raise UsageError(
                "the sampler gives another order each time, even with the same seed, so the trainers would disagree; "
                "draw from the global generators of torch, random or NumPy, or from the sampler's attribute 'generator'"
            )
        self.reader = ReadAhead(self._read, loader.num_workers)

    def first_batch(self) -> Any:
        return self._read((0, tuple(range(min(2, self.batch_size)))))

    def digest(self) -> str:
        """Covers the first epoch's order and the integers in a few samples. Floats and pixels may differ slightly between machines."""
        digest = hashlib.sha256(repr((self.batch_size, self._order(0)[:: self.count // 1000 + 1].tolist())).encode())
        for position in range(0, self.count, self.count // _DIGEST_SAMPLES + 1):
            for tensor in tensors_in(self._read((0, (position,)))):
                digest.update(repr(tensor.tolist() if tensor.dtype in (torch.int32, torch.int64) else tensor.dtype).encode())
        return digest.hexdigest()

    def _read(self, key: Key) -> Any:
        epoch, positions = key
        samples = []
        for position, index in zip(positions, self._order(epoch)[list(positions)].tolist(), strict=True):
            # A sample gets the same random transforms on any trainer.
            seed_generators(self._seed, "train", epoch, position)
            samples.append(self.loader.dataset[index])
        return self.loader.collate_fn(samples)

    def _checked_order(self, epoch: int) -> torch.Tensor:
        order, batch_size = self._draw(epoch)
        if (len(order), batch_size) != (self.count, self.batch_size):
            raise UsageError(f"the loader has other batch sizes in epoch {epoch + 1} than in the first; they must stay the same")
        return order

    def _draw(self, epoch: int) -> tuple[torch.Tensor, int]:
        """Returns the indices of an epoch's samples, and the batch size."""
        seed_generators(self._seed, "sampler", epoch)
        for sampler in self._samplers:
            if isinstance(getattr(sampler, "generator", None), torch.Generator):
                sampler.generator.manual_seed(torch.initial_seed())
            if hasattr(sampler, "set_epoch"):
                sampler.set_epoch(epoch)
        # Only the last step of an epoch can be short, so a short batch that a sampler has shuffled moves there.
        batches = sorted((list(batch) for batch in self.loader.batch_sampler), key=lambda batch: -len(batch))
        if not batches or not batches[-1]:
            raise UsageError("the loader gives no samples; check the dataset and drop_last")
        if any(len(batch) != len(batches[0]) for batch in batches[:-1]):
            raise UsageError("the loader's batches differ in size; all but one must have the same number of samples")
        if not all(hasattr(index, "__index__") for index in batches[0]):
            raise UsageError("the loader's sampler must give integer indices")
        return torch.tensor([int(index) for batch in batches for index in batch], dtype=torch.int64), len(batches[0])


def labelled_tokens(batch: Any, is_causal: bool) -> int | None:
    """Returns the number of labels that PyTorch's losses do not ignore, if the batch has a sequence or a grid of labels for each sample."""
    if isinstance(batch, Mapping):
        labels = batch.get("labels")
        if is_causal and isinstance(labels, torch.Tensor) and labels.dim() == 2:
            # No token predicts the first one.
            labels = labels[:, 1:]
    else:
        labels = batch[1] if isinstance(batch, Sequence) and len(batch) == 2 else None
    if not isinstance(labels, torch.Tensor) or not is_index(labels) or labels.dim() < 2:
        return None
    return int((labels != IGNORED).sum())
