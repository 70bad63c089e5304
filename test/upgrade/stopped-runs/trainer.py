"""Hugging Face's Trainer with a small GPT-2, on texts of unequal length. An epoch has 12 steps."""

import os
import time

import torch
import transformers

import gradmesh.hf

torch.manual_seed(3)
tokens = torch.randint(16, (93, 8))
labels = tokens.masked_fill(torch.arange(8) >= torch.randint(2, 9, (93, 1)), -100)
dataset = [{"input_ids": text, "labels": targets} for text, targets in zip(tokens, labels, strict=True)]
sizes = {"vocab_size": 16, "n_positions": 8, "n_embd": 8, "n_layer": 1, "n_head": 2, "bos_token_id": 0, "eos_token_id": 0}
model = transformers.GPT2LMHeadModel(transformers.GPT2Config(**sizes, resid_pdrop=0, embd_pdrop=0, attn_pdrop=0))
model.register_forward_hook(lambda *_: time.sleep(float(os.environ.get("STEP_SECONDS", 0)) / 2))
settings = transformers.TrainingArguments(
    "unused",
    per_device_train_batch_size=4,
    gradient_accumulation_steps=2,
    num_train_epochs=3,
    learning_rate=5e-3,
    # With the default, Adam would amplify the rounding errors of the keys' biases, whose true gradients are zero.
    adam_epsilon=1e-4,
    warmup_steps=3,
    save_strategy="no",
    report_to="none",
    disable_tqdm=True,
)
gradmesh.hf.Trainer(model, settings, train_dataset=dataset).train()
