"""Separates the reading of a Hugging Face stream from the work that it does on each sample."""

import copy
import inspect
import sys
from collections.abc import Callable
from typing import Any

Finish = Callable[[list[Any]], list[Any]]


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
    if type(stage).__name__ == "MappedExamplesIterable":
        return not (stage.batched or stage.with_indices or inspect.iscoroutinefunction(stage.function))
    if type(stage).__name__ == "RebatchedArrowExamplesIterable":
        return not stage.drop_last_batch
    return type(stage).__name__ == "FormattedExamplesIterable"
