# also runs in: gpu
"""How often a step of Hugging Face's Trainer waits for an emulated GPU. The stock Trainer runs here as the reference."""

import tempfile
from functools import partial

import pytest
import torch
from emulated_cuda import machine_or_skip
from emulated_cuda.counts import take_logs
from group_job import GroupJob
from local_job import LocalJob
from split_replica import on_parts

transformers = pytest.importorskip("transformers")

STEPS = 4
JOBS = {"host": (LocalJob, 2), "nodes": (partial(GroupJob, node_size=2), 4)}


def train(trainer_class, batches, _peers=None):
    torch.manual_seed(0)
    config = transformers.LlamaConfig(
        vocab_size=32, hidden_size=16, intermediate_size=16, num_hidden_layers=1, num_attention_heads=2, use_cache=False
    )
    model = transformers.LlamaForCausalLM(config).bfloat16()
    samples = [{"input_ids": tokens, "labels": tokens} for tokens in torch.randint(32, (STEPS * batches, 4))]
    with tempfile.TemporaryDirectory() as folder:
        arguments = transformers.TrainingArguments(
            folder,
            per_device_train_batch_size=1,
            gradient_accumulation_steps=batches,
            num_train_epochs=1,
            save_strategy="no",
            disable_tqdm=True,
            report_to=[],
        )
        trainer_class(model, arguments, train_dataset=samples).train()


def steady_stalls():
    """The stock loader reads one batch ahead, so its last step has fewer uploads."""
    return max((log.steps[-2].stalls for log in take_logs()), key=len)


def measure():
    # Each forked trainer would otherwise import these.
    from transformers import LlamaForCausalLM  # noqa: F401

    from gradmesh.hf import Trainer

    torch.set_num_threads(1)
    on_parts(1, partial(train, transformers.Trainer, 1))
    stalls = {"stock": steady_stalls()}
    for path, (start, trainers) in JOBS.items():
        with start(partial(train, Trainer, trainers), trainers) as job:
            job.finish()
        stalls[path] = steady_stalls()
    return stalls


@pytest.mark.slow
def test_a_step_adds_at_most_two_waits_to_those_of_the_stock_trainer(tmp_path):
    stalls = machine_or_skip(tmp_path).call(measure)
    print(stalls)
    for path in JOBS:
        assert len(stalls[path]) <= len(stalls["stock"]) + 2, path
