"""Reads the samples of the `Dataset` in a model's file."""

import hashlib
from collections.abc import Callable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor, wait
from typing import Any, NamedTuple

import torch
from torch.utils.data import DataLoader, Dataset, IterableDataset, default_collate

from ..data.batches import Batch, Signature
from ..data.reader import BatchReader, SeededIndices, trainer_workers
from ..data.sampler import DIGEST_SAMPLES, FileSampler, digest_text
from ..data.weighting import IGNORED
from ..devices import transfers
from ..errors import UsageError
from ..node.program import Program, generator_states, seed_generators
from ..node.protocol import BatchSpec
from ..node.replies import OwnDataInfo

_LABEL_KEYS = ("labels", "label", "target", "targets")


class _Key(NamedTuple):
    """Identifies a batch."""

    split: str
    epoch: int | None
    # With a sampler, the trainer's ids are positions in the sampler's order. Otherwise they are the indices of the dataset.
    ids: tuple[int, ...]
    indices: tuple[int, ...]


class _Splits(Dataset[Any]):
    """Lets one DataLoader, and so one set of workers, read both splits. Its indices and samples are pairs that start with the split."""

    def __init__(self, datasets: dict[str, Any], collate: dict[str, Callable[..., Any]]) -> None:
        self._datasets, self._collate = datasets, collate

    def __getitem__(self, place: tuple[str, int]) -> tuple[str, Any]:
        split, index = place
        return split, self._datasets[split][index]

    def collate(self, samples: list[tuple[str, Any]]) -> Any:
        return self._collate[samples[0][0]]([sample for _, sample in samples])


class OwnData:
    """The datasets of the model's file. The trainer chooses the samples, so the ledger and the epochs work as with any other data."""

    def __init__(self, program: Program, ignore_label: int | None, use_sampler: bool, device: torch.device | None = None) -> None:
        """`device` is the one that will train. Without it, only a few batches are read, so no workers are started."""
        self._seed = program.seed
        self._ignore_label = ignore_label
        collate = program.function("collate", "def collate(samples), which returns a batch") or default_collate
        test_collate = program.function("test_collate", "def test_collate(samples), which returns a batch")
        self._collate: dict[str, Callable[..., Any]] = {"train": collate, "test": test_collate or collate}
        self._has_test_collate = test_collate is not None
        self._splits = {split: self._open(program, f"{split}_dataset") for split in ("train", "test")}
        if len(self._splits["train"]) == 0:
            raise UsageError(f"--data is missing, and {program.file} has no train_dataset() with samples; give one of the two")
        self._sampler = FileSampler(program, self._splits["train"]) if use_sampler and program.defines("sampler") else None
        # The number of samples in an epoch.
        self.count = len(self._splits["train"]) if self._sampler is None else self._sampler.count
        workers = program.value("num_workers") or 0
        if not isinstance(workers, int) or workers < 0:
            raise UsageError(f"num_workers in {program.file} must be a whole number of at least 0, not {workers!r}")
        splits = _Splits(self._splits, self._collate)
        self._workers = 0 if device is None else workers
        loader = DataLoader(splits, batch_sampler=[], collate_fn=splits.collate, num_workers=self._workers)
        attributes = trainer_workers(loader, pinned=device is not None and transfers.has_streams(device))
        self._reader = BatchReader(loader, self._indices_of, attributes | {"persistent_workers": True})
        self._reader.start_workers()
        # The batches that the trainer has announced, in order.
        self._announced: list[_Key] = []
        # With workers, a thread receives the next batch and starts its upload while the current one is computed.
        self._receiver = ThreadPoolExecutor(1, "gradmesh-batches")
        self._next: tuple[_Key, Future[Any]] | None = None
        self._upload_stream: Any = None

    def _open(self, program: Program, name: str) -> Any:
        dataset = program.value(name)
        if dataset is None:
            return []
        if isinstance(dataset, type) or (callable(dataset) and not hasattr(dataset, "__getitem__")):
            # Every trainer must get the same result from functions such as random_split.
            seed_generators(self._seed)
            dataset = dataset()
        if isinstance(dataset, IterableDataset) or not (hasattr(dataset, "__len__") and hasattr(dataset, "__getitem__")):
            raise UsageError(f"{name} gives a value of type {type(dataset).__name__}; it must be a Dataset with __len__ and __getitem__")
        return dataset

    def summary(self) -> OwnDataInfo:
        """Returns the sizes, and a digest of a few samples."""
        digest = hashlib.sha256()
        for split, dataset in self._splits.items():
            digest.update(f"{split} {len(dataset)}".encode())
            for index in range(0, len(dataset), len(dataset) // DIGEST_SAMPLES + 1):
                digest.update(digest_text(self._collate[split]([self._sample(split, index)])))
        return OwnDataInfo(
            count=self.count,
            testCount=len(self._splits["test"]),
            digest=digest.hexdigest(),
            hasSampler=self._sampler is not None,
            inputs=[],
            labels=None,
            classes=1,
        )

    def collates_randomly(self, split: str) -> bool:
        """Whether collate() draws random numbers for a split. A function that was written for the test split does not count."""
        ids = range(min(4, len(self._splits[split])))
        if not ids or (split == "test" and self._has_test_collate):
            return False
        samples = [self._sample(split, index) for index in ids]
        before = generator_states()
        self._collate[split](samples)
        return generator_states() != before

    def batch(self, request: BatchSpec, signature: Signature, device: torch.device) -> Batch:
        key, *upcoming = [self._key_of(part) for part in (request, *request.get("upcoming", []))]
        if transfers.has_streams(device) and self._upload_stream is None:
            self._upload_stream = torch.cuda.Stream(device)
        received = self._receive(key, upcoming, device)
        if not isinstance(received, transfers.Upload):
            return self._batch_of(len(key.ids), _moved(received, device), signature)
        batch = self._batch_of(len(key.ids), _moved(received.take(), device), signature)
        return batch.uploaded_from(self._batch_of(len(key.ids), received.on_host, signature))

    def _key_of(self, request: BatchSpec) -> _Key:
        """A sampler seeds and uses the global generators, so it must not run in the receiving thread while a step draws its dropout."""
        split, epoch, ids = request["split"], request.get("epoch"), request["ids"]
        indices = ids
        if self._sampler is not None and split == "train":
            indices = self._sampler.order(epoch or 0)[ids].tolist()
        return _Key(split, epoch, tuple(ids), tuple(indices))

    def _receive(self, key: _Key, upcoming: list[_Key], device: torch.device) -> Any:
        # Only the first micro-batch of a step says what is upcoming, and that leaves out the step's other micro-batches.
        if key in self._announced:
            del self._announced[: self._announced.index(key) + 1]
        elif upcoming:
            self._announced.clear()
        self._announced += [later for later in upcoming if later not in self._announced]
        expected, self._next = self._next, None
        if expected is not None:
            wait([expected[1]])
        is_expected = expected is not None and expected[0] == key
        batch = expected[1].result() if expected is not None and is_expected else self._read(key, self._announced[:], device)
        if self._workers > 0 and self._announced:
            following, *later = self._announced
            self._next = following, self._receiver.submit(self._read, following, later, device)
        return batch

    def _read(self, key: _Key, upcoming: list[_Key], device: torch.device) -> Any:
        batch = self._reader.get(key, lambda: upcoming)
        return transfers.Upload(batch, device, self._upload_stream) if transfers.has_streams(device) else batch

    def _batch_of(self, count: int, values: Any, signature: Signature) -> Batch:
        batch = _split(count, values, signature)
        target = batch.target
        if isinstance(target, torch.Tensor) and self._ignore_label is not None and not target.is_floating_point():
            batch.target = target.long().masked_fill(target.long() == self._ignore_label, IGNORED)
        return batch

    def _indices_of(self, key: _Key) -> SeededIndices:
        split, epoch, ids, indices = key
        return SeededIndices([(split, index) for index in indices], [(self._seed, split, epoch, id) for id in ids])

    def _sample(self, split: str, index: int) -> Any:
        seed_generators(self._seed, split, None, index)
        return self._splits[split][index]


def _split(count: int, values: Any, signature: Signature) -> Batch:
    """Separates a collated batch into the module's arguments and the target."""
    if isinstance(values, Mapping):
        key = next((key for key in _LABEL_KEYS if key in values), None)
        return signature.batch(count, {name: x for name, x in values.items() if name != key}, values.get(key), named_target=True)
    parts = list(values) if isinstance(values, list | tuple) else [values]
    target = parts.pop() if len(parts) > 1 else None
    if len(parts) == 1 and isinstance(parts[0], Mapping) and (signature.takes_only_keywords or signature.names & parts[0].keys()):
        return signature.batch(count, parts[0], target)
    return Batch(count, parts, {}, target)


def _moved(value: Any, device: torch.device) -> Any:
    return transfers.map_values(value, lambda item: item.to(device) if hasattr(item, "to") else item)
