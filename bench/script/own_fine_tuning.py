"""A hand-written loop that fine-tunes a pretrained encoder to tell the topic of a paragraph of Python's manual.

usage: own_fine_tuning.py STEPS unequal|bf16|bf16-long

With the last two, it runs under autocast, and all texts have one length. Under torchrun, it is ported to DistributedDataParallel.
"""

import itertools
import os
import random
import sys
from pydoc_data.topics import topics

import torch
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import bf16_compress_hook
from transformers import AutoModelForSequenceClassification, AutoTokenizer, set_seed

from clock import RANKS, mark
from fast_bfloat16 import FastBfloat16

steps, has_autocast, system = int(sys.argv[1]), sys.argv[2].startswith("bf16"), os.environ["BENCHMARK_SYSTEM"]
rows, tokens, least_words = {"unequal": (32, 128, 5), "bf16": (16, 32, 32), "bf16-long": (32, 64, 64)}[sys.argv[2]]

set_seed(0)
tokenizer = AutoTokenizer.from_pretrained(os.environ["BENCHMARK_MODEL"])
model = AutoModelForSequenceClassification.from_pretrained(os.environ["BENCHMARK_MODEL"], num_labels=len(topics)).train()
model.products = FastBfloat16() if has_autocast else None
paragraphs = [(text, label) for label, topic in enumerate(topics.values()) for text in topic.split("\n\n")]
paragraphs = [(text, label) for text, label in paragraphs if len(text.split()) >= least_words]
random.shuffle(paragraphs)
samples = list(itertools.islice(itertools.cycle(paragraphs), steps * rows))
if system.endswith("-grouped"):
    samples.sort(key=lambda sample: len(tokenizer.tokenize(sample[0])))
batches = [samples[start : start + rows] for start in range(0, len(samples), rows)]
random.shuffle(batches)
optimizer = torch.optim.AdamW(model.parameters(), 2e-5)
if RANKS > 1:
    torch.distributed.init_process_group("gloo")
    batches = [batch[torch.distributed.get_rank() :: RANKS] for batch in batches]
    model = torch.nn.parallel.DistributedDataParallel(model)
    if system.endswith("-bf16-hook"):
        # PyTorch allows a hook of this name only with NCCL.
        model.register_comm_hook(None, lambda state, bucket: bf16_compress_hook(state, bucket))

for batch in batches:
    texts, labels = zip(*batch, strict=True)
    inputs = tokenizer(list(texts), truncation=True, max_length=tokens, padding=True, return_tensors="pt")
    with torch.autocast("cpu", torch.bfloat16, enabled=has_autocast):
        loss = model(**inputs, labels=torch.tensor(labels)).loss
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    mark("step")
if RANKS > 1:
    torch.distributed.destroy_process_group()
