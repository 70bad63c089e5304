"""Reads batches in forked processes before they are needed."""

import multiprocessing
import pickle
from collections.abc import Callable, Hashable, Sequence
from concurrent.futures import BrokenExecutor, Future, ProcessPoolExecutor
from typing import Any, ClassVar

import torch


class ReadAhead:
    """Calls `read` with the key of a batch. Without workers, it does so in this process when the batch is needed."""

    # The instance that forked workers inherit.
    _forked: ClassVar["ReadAhead"]

    def __init__(self, read: Callable[[Any], Any], workers: int) -> None:
        self._read = read
        self._workers = workers
        self._pool: ProcessPoolExecutor | None = None
        self._capacity = 0
        self._loading: dict[Hashable, Future[bytes]] = {}

    def start(self) -> None:
        """Forks the workers. They cannot use CUDA if this process has initialized it."""
        if self._workers > 0:
            ReadAhead._forked = self
            self._pool = ProcessPoolExecutor(self._workers, multiprocessing.get_context("fork"), torch.set_num_threads, (1,))
            self._pool.submit(int).result()

    def stop(self) -> None:
        if self._pool is not None:
            self._pool.shutdown(cancel_futures=True)
        self._pool = None
        self._loading.clear()

    def get(self, key: Hashable, upcoming: Sequence[Hashable]) -> Any:
        """Replaces the workers if one has died. If that happens twice for one batch, the error makes the whole trainer restart."""
        if self._pool is None:
            return self._read(key)
        try:
            return self._from_workers(key, upcoming)
        except BrokenExecutor:
            print("restarting the data workers: one ended, for example because memory ran out; if this recurs, lower num_workers")
            self._loading.clear()
            self.start()
        return self._from_workers(key, upcoming)

    def _from_workers(self, key: Hashable, upcoming: Sequence[Hashable]) -> Any:
        assert self._pool is not None
        for wanted in (key, *upcoming):
            if wanted not in self._loading:
                self._loading[wanted] = self._pool.submit(ReadAhead._read_in_worker, wanted)
        loading = self._loading.pop(key)
        # Wrong guesses are dropped, the oldest first.
        self._capacity = max(self._capacity, 3 * len(upcoming))
        while len(self._loading) > self._capacity:
            self._loading.pop(next(iter(self._loading))).cancel()
        return pickle.loads(loading.result())

    @staticmethod
    def _read_in_worker(key: Hashable) -> bytes:
        # Tensors that multiprocessing pickles itself go through /dev/shm, which is small in containers.
        return pickle.dumps(ReadAhead._forked._read(key))
