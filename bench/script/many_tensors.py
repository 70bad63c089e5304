"""Trains a Llama with the 291 tensors of the real one. It is so narrow that only the host's work counts, as it does beside a fast GPU."""

import sys

import torch
from transformers import Trainer, TrainingArguments, set_seed

from clock import RANKS
from hf_common import SETTINGS, VOCABULARY, Clock, llama

STEPS = int(sys.argv[1])
BATCH = 4

set_seed(0)
data = [{"input_ids": row, "labels": row} for row in torch.randint(VOCABULARY, (STEPS * BATCH, 8))]
arguments = TrainingArguments(per_device_train_batch_size=BATCH // RANKS, save_strategy="no", **SETTINGS)
Trainer(llama(width=16, layers=32), arguments, train_dataset=data, callbacks=[Clock()]).train()
