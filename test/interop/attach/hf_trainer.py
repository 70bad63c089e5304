"""Trains a small GPT-2 on texts of unequal length. With --stock it uses Hugging Face's own Trainer, as the reference."""

import argparse
import os

import torch
import transformers
from pace import pace

import gradmesh.hf

parser = argparse.ArgumentParser()
parser.add_argument("--epochs", type=int, default=3)
parser.add_argument("--slow-while")
parser.add_argument("--stock", action="store_true")
args = parser.parse_args()

torch.manual_seed(0)
tokens = torch.randint(16, (50, 8))
labels = tokens.masked_fill(torch.arange(8) >= torch.randint(2, 9, (50, 1)), -100)
sizes = {"vocab_size": 16, "n_positions": 8, "n_embd": 8, "n_layer": 1, "n_head": 2, "bos_token_id": 0, "eos_token_id": 0}
model = transformers.GPT2LMHeadModel(transformers.GPT2Config(**sizes, resid_pdrop=0, embd_pdrop=0, attn_pdrop=0))
model.register_forward_hook(lambda *_: pace(args.slow_while))
settings = transformers.TrainingArguments(
    "unused",
    per_device_train_batch_size=4,
    gradient_accumulation_steps=2,
    max_steps=7 * args.epochs - 2,
    learning_rate=1e-3,
    # With the default, Adam would amplify the rounding errors of the keys' biases, whose true gradients are zero.
    adam_epsilon=1e-4,
    warmup_steps=3,
    save_strategy="no",
    disable_tqdm=True,
)
dataset = [{"input_ids": x, "labels": y} for x, y in zip(tokens, labels, strict=True)]
trainer = (transformers.Trainer if args.stock else gradmesh.hf.Trainer)(model, settings, train_dataset=dataset)
trainer.train()

output = "output" if args.stock else trainer.job.output_dir
trainer.save_model(output)
loaded = transformers.AutoModelForCausalLM.from_pretrained(output)
with open(os.path.join(output, "values.json"), "w") as file:
    print([trainer.state.global_step, *torch.cat([p.detach().flatten() for p in loaded.parameters()]).tolist()], file=file)
