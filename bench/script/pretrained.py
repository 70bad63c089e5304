"""Fine-tunes a pretrained encoder on random tokens, with a validation, two checkpoints and a final model."""

import os
import sys

import torch
from transformers import AutoModelForSequenceClassification, Trainer, TrainingArguments, set_seed

from clock import RANKS
from hf_common import SETTINGS, Clock

STEPS = int(sys.argv[1])
BATCH = 16

set_seed(0)
model = AutoModelForSequenceClassification.from_pretrained(os.environ["BENCHMARK_MODEL"], num_labels=2)


def samples(count: int) -> list[dict[str, torch.Tensor]]:
    return [{"input_ids": row, "labels": row[0] % 2} for row in torch.randint(model.config.vocab_size, (count, 64))]


arguments = TrainingArguments(
    per_device_train_batch_size=BATCH // RANKS, eval_strategy="epoch", save_steps=STEPS // 2, save_total_limit=1, **SETTINGS
)
trainer = Trainer(model, arguments, train_dataset=samples(STEPS * BATCH), eval_dataset=samples(64), callbacks=[Clock()])
trainer.train()
trainer.save_model()
