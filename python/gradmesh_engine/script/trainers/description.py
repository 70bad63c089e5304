"""Describes a script to its trainer: first its model, and then its loops."""

import json
import os
from typing import BinaryIO

import torch

from ...compat.torch import BatchNorm
from ...compat.versions import PYTORCH
from ...model.tensors import describe_layout, total_of, write_values
from ...node.protocol import Message, encode_number
from ...node.replies import LoopDescription, ModuleDescription, OwnDataInfo, ScriptLoop
from ...node.settings import Settings
from ...wording import worded
from ..gradients.delivery import gradient_forms
from ..loaders.samples import Samples, StepLayout
from ..loaders.stream import StreamSamples
from ..loaders.whole_batches import describe_adaptation, keeps_batches_whole
from ..objects.object_state import name_of
from ..splits.split import Split
from .trainer import Limits


def describe_model(split: Split, settings: Settings, frozen_sums: dict[str, float], initial: BinaryIO) -> ModuleDescription:
    """Returns the reply to `open`, and writes the initial values to a file."""
    attached, statistics = split.attached, split.replica.statistics
    if settings.earlier_format is None or settings.mode == "check":
        # The trainer asks the script for the parameters that a job starts from.
        initial.seek(4 * total_of(attached.slots))
    else:
        # A checkpoint of that format lacks some of those that it has not trained.
        write_values(attached.slots, initial)
    write_values(statistics, initial)
    initial.flush()
    description: ModuleDescription = {
        "parameters": describe_layout(attached.slots),
        "statistics": describe_layout(statistics),
        "frozen": list(attached.frozen),
        "frozenSum": encode_number(sum(frozen_sums.values())),
        "whole": None,
        "frozenValues": attached.frozen_values,
        "optimizerSize": 0,
        "optimizerName": None,
        "optimizerRate": None,
        "scheduler": None,
        "buckets": [0],
        "gradientForms": gradient_forms(attached.model, attached.slots),
        "resident": not settings.volatile,
        "isOnGpu": attached.is_on_gpu,
        "sumsLoss": False,
        "scalesLoss": attached.scales_loss,
        "hasMetrics": False,
        "updated": [],
        "summary": [],
        "notes": [],
        "pid": os.getpid(),
        "initial": initial.fileno(),
        "pipes": [],
    }
    split.describe(description)
    return description


def describe_loop(
    split: Split, samples: Samples, limits: Limits, epoch: int, summary: list[str], found: Message, skips_model: bool
) -> LoopDescription:
    """Checks what the script has done before its first step, and returns the reply to `describe`.

    Args:
        summary: Further sentences for the job's log.
        found: Further findings for the other trainers.
        skips_model: Whether the run will have no model, and no folder `pretrained`.
    """
    attached, size, ranks = split.attached, samples.size, samples.layout.ranks
    attached.check_optimizers()
    samples.check_repeatable(epoch)
    script: ScriptLoop = {
        "epochs": limits.epochs,
        "maxSteps": limits.max_steps,
        "batchSize": size.batch_size,
        "isStream": isinstance(samples, StreamSamples),
    }
    if ranks is not None:
        script["ranks"] = ranks
    if keeps_batches_whole(samples.layout, samples.layout.accumulation):
        script["wholeBatches"] = samples.layout.accumulation
    if samples.seeks_slowly:
        script["seeksSlowly"] = True
    group_size = _group_size(attached.model, samples.layout)
    if group_size > 1:
        script["groupSize"] = group_size
    data = OwnDataInfo(
        count=size.count, testCount=0, digest=samples.digest(), hasSampler=True, script=script, inputs=[], labels=None, classes=1
    )
    division = "which the trainers divide" if ranks is None else f"as {samples.layout.batches} whole batches of {ranks} ranks"
    names = ", ".join(name_of(value) for value in [attached.model, *attached.others])
    lines = [
        *(describe_adaptation(samples.layout, size.batch_size) or [f"attached: {names}"]),
        f"loop: {_counted(limits.epochs, 'epoch')} in steps of {_counted(size.batch_size, 'sample')}, {division}",
        *samples.summary,
        *summary,
    ]
    notes = [*PYTORCH.warnings(torch.__version__), *split.warnings()]
    if not skips_model:
        pretrained = attached.pretrained()
        receiver = worded("attach(), or to the Trainer", "Hugging Face's Trainer")
        lines += pretrained.summary(f"to add a tokenizer, pass it to {receiver} as processing_class")
        notes += pretrained.warnings()
    return {"data": data, "findings": json.dumps({"data": data, **found}), "summary": lines, "notes": notes}


def _group_size(model: torch.nn.Module, layout: StepLayout) -> int:
    """A share that is cut further could leave a single sample, which batch normalization refuses."""
    is_cut = layout.batches > 1 or layout.micro_batch_size is not None
    needs_pairs = is_cut and any(isinstance(module, BatchNorm) for module in model.modules())
    return max(layout.group_size, 2 if needs_pairs else 1)


def _counted(count: int, noun: str) -> str:
    return f"{count} {noun}" if count == 1 else f"{count} {noun}s"
