import os
import time
from pathlib import Path

import torch
from transformers import GPT2Config, GPT2LMHeadModel

# The test creates this file when it has seen enough. Until then the steps are slow, so that the job does not take every core.
HURRY = Path(os.environ["GRADMESH_TEST_FOLDER"], "hurry")

print(f"python process {os.getpid()}")


def build():
    model = GPT2LMHeadModel(GPT2Config(vocab_size=16, n_positions=8, n_embd=16, n_layer=1, n_head=2, bos_token_id=0, eos_token_id=0))
    model.register_forward_pre_hook(lambda *_: None if HURRY.exists() else time.sleep(1))
    return model


def optimizer(model, lr):
    return torch.optim.AdamW(model.parameters(), lr)


def counting(count):
    rows = (torch.arange(count)[:, None] + torch.arange(8)) % 16
    return [{"input_ids": row, "attention_mask": torch.ones(8), "labels": row} for row in rows]


train_dataset = counting(1200)
test_dataset = counting(16)
