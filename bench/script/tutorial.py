"""Fine-tunes a pretrained encoder as tutorials do: three epochs with a validation and a checkpoint each, and then the best model."""

import os
import sys

import torch
from transformers import AutoModelForSequenceClassification, Trainer, TrainingArguments, set_seed

from clock import RANKS
from hf_common import SETTINGS, Clock

STEPS = int(sys.argv[1])
EPOCHS = 3
BATCH = 16

if STEPS % EPOCHS != 0:
    sys.exit(f"the number of steps must be a multiple of {EPOCHS}")
set_seed(0)
model = AutoModelForSequenceClassification.from_pretrained(os.environ["BENCHMARK_MODEL"], num_labels=2)


def samples(count: int) -> list[dict[str, torch.Tensor]]:
    return [{"input_ids": row, "labels": row[0] % 2} for row in torch.randint(model.config.vocab_size, (count, 64))]


arguments = TrainingArguments(
    per_device_train_batch_size=BATCH // RANKS,
    eval_strategy="epoch",
    save_strategy="epoch",
    # The hosts of torchrun share no folder, from which each could load the best model.
    load_best_model_at_end=RANKS == 1,
    **(SETTINGS | {"num_train_epochs": EPOCHS}),
)
trainer = Trainer(model, arguments, train_dataset=samples(STEPS // EPOCHS * BATCH), eval_dataset=samples(32), callbacks=[Clock()])
trainer.train()
trainer.save_model()
