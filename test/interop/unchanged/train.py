"""A program for Hugging Face's Trainer, with dropout and with batches that are padded to their longest text."""

import argparse

import torch
from torch.nn.utils.rnn import pad_sequence
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments, set_seed


def collate(texts):
    tokens = pad_sequence(texts, batch_first=True)
    return {"input_ids": tokens, "attention_mask": (tokens > 0).long(), "labels": tokens.masked_fill(tokens == 0, -100)}


parser = argparse.ArgumentParser()
parser.add_argument("--learning_rate", type=float, default=1e-3)
set_seed(0)
model = GPT2LMHeadModel(GPT2Config(vocab_size=32, n_positions=16, n_embd=8, n_layer=1, n_head=1))
texts = [torch.randint(1, 8, (2 + index % 15,)) for index in range(56)]
arguments = TrainingArguments("out", eval_strategy="epoch", save_strategy="epoch", logging_steps=2, **vars(parser.parse_args()))
trainer = Trainer(model, arguments, collate, texts[:40], texts[40:])
trainer.save_metrics("train", trainer.train().metrics)
trainer.save_model()
trainer.save_state()
trainer.evaluate()
