"""Fine-tunes a language model on made-up sentences. With 0 steps, it prints the model's loss on such sentences instead.

usage: train.py MODEL STEPS
"""

import random
import sys

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer, Trainer, TrainingArguments, set_seed

name, steps = sys.argv[1], int(sys.argv[2])
set_seed(0)
model, tokenizer = AutoModelForCausalLM.from_pretrained(name), AutoTokenizer.from_pretrained(name)
tokenizer.pad_token = tokenizer.eos_token


def sentences(count):
    words = [["red", "green", "blue"], ["cat", "dog", "bird"], ["runs", "sleeps", "sings"]]
    texts = ["The {} {} never {} under the mesh".format(*map(random.choice, words)) for _ in range(count)]
    return torch.tensor(tokenizer(texts).input_ids)


if steps == 0:
    ids = sentences(32)
    with torch.no_grad():
        print(f"test loss {model(ids, labels=ids).loss.item()}")
else:
    data = [{"input_ids": ids, "labels": ids} for ids in sentences(4 * steps)]
    args = TrainingArguments(
        "out", num_train_epochs=1, per_device_train_batch_size=4, lr_scheduler_type="constant", save_strategy="no", disable_tqdm=True
    )
    trainer = Trainer(model, args, train_dataset=data, processing_class=tokenizer)
    trainer.train()
    trainer.save_model()
