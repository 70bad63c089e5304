"""The internals of Hugging Face's datasets: the names of its caches, and the stages of a stream."""

from __future__ import annotations

import copy
import sys
from collections.abc import Callable
from typing import Any

from .writers import after_import

Finish = Callable[[list[Any]], list[Any]]


def follow_cached_files(locate: Callable[[str], str], note_cache: Callable[[str], None]) -> None:
    """Patches the library once a script imports it, so that the trainers of a machine share one cache, which is not saved as a result.

    Args:
        locate: Returns the path from which a data file is read. The library names its cache after that path.
        note_cache: Is told of each file in which `map` may keep its result, which is next to a dataset from `load_from_disk`.
    """

    def patch_data_files(module: Any) -> None:
        resolve = getattr(module, "resolve_pattern", None)
        if resolve is not None:
            module.resolve_pattern = lambda *args, **kwargs: [locate(path) for path in resolve(*args, **kwargs)]

    def patch_dataset(module: Any) -> None:
        original: Any = getattr(getattr(module, "Dataset", None), "_get_cache_file_path", None)

        def get_cache_file_path(dataset: Any, fingerprint: str) -> str:
            path: str = original(dataset, fingerprint)
            note_cache(path)
            return path

        if original is not None:
            module.Dataset._get_cache_file_path = get_cache_file_path

    after_import("datasets.data_files", patch_data_files)
    after_import("datasets.arrow_dataset", patch_dataset)


def split_stream(stream: Any) -> tuple[Any, Finish] | None:
    """Returns a stream without its last calls of `map`, its decoding and its format, and a function that applies those to samples.

    A filter, a shuffle or a batched map decides which sample comes where, so it stays in the stream with all that precedes it.
    The result is None for any other kind of stream. The caller must compare the samples, because these internals change often.
    """
    module = sys.modules.get("datasets.iterable_dataset")
    if module is None or type(stream) is not module.IterableDataset or stream._distributed:
        return None
    source, stages = stream._ex_iterable, []
    while _handles_single_samples(source):
        if type(source).__name__ != "RebatchedArrowExamplesIterable":
            stages.append(source)
        source = source.ex_iterable
    if not stages and not (stream.features and stream._formatting):
        return None
    if source.iter_arrow and (not stages or type(stages[-1]).__name__ == "FormattedExamplesIterable"):
        # The stream reads tables here, which a shuffle puts in another order than single rows.
        source = module.FormattedExamplesIterable(module.RebatchedArrowExamplesIterable(source, 1), None, None, {})

    def finish(samples: list[Any]) -> list[Any]:
        chain = module.ExamplesIterable(lambda: enumerate(samples), {})
        for stage in map(copy.copy, reversed(stages)):
            stage.ex_iterable, chain = chain, stage
        rest = object.__new__(type(stream))
        vars(rest).update(vars(stream), _ex_iterable=chain, _epoch=0, _starting_state_dict=None)
        return list(rest)

    return module.IterableDataset(source), finish


def _handles_single_samples(stage: Any) -> bool:
    # Every process under `mesh run` imports this file.
    import inspect

    if type(stage).__name__ == "MappedExamplesIterable":
        return not (stage.batched or stage.with_indices or inspect.iscoroutinefunction(stage.function))
    if type(stage).__name__ == "RebatchedArrowExamplesIterable":
        return not stage.drop_last_batch
    return type(stage).__name__ == "FormattedExamplesIterable"
