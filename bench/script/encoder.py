"""Fine-tunes a pretrained encoder to tell the topic of a paragraph of Python's manual. The argument `bf16` turns on autocast."""

import itertools
import os
import random
import sys
from pydoc_data.topics import topics

from transformers import AutoModelForSequenceClassification, AutoTokenizer, Trainer, TrainingArguments, set_seed

from clock import RANKS
from hf_common import SETTINGS, Clock

STEPS = int(sys.argv[1])
BATCH = 32
MAX_TOKENS = 128

set_seed(0)
tokenizer = AutoTokenizer.from_pretrained(os.environ["BENCHMARK_MODEL"])
model = AutoModelForSequenceClassification.from_pretrained(os.environ["BENCHMARK_MODEL"], num_labels=len(topics))
paragraphs = [(text, label) for label, topic in enumerate(topics.values()) for text in topic.split("\n\n") if len(text.split()) >= 5]
random.shuffle(paragraphs)
chosen = itertools.islice(itertools.cycle(paragraphs), STEPS * BATCH)
samples = [{**tokenizer(text, truncation=True, max_length=MAX_TOKENS), "labels": label} for text, label in chosen]

grouping = {"train_sampling_strategy": "group_by_length"} if os.environ["BENCHMARK_SYSTEM"].endswith("-grouped") else {}
arguments = TrainingArguments(
    per_device_train_batch_size=BATCH // RANKS, bf16="bf16" in sys.argv, save_strategy="no", **grouping, **SETTINGS
)
trainer = Trainer(model, arguments, train_dataset=samples, processing_class=tokenizer, callbacks=[Clock()])
trainer.train()
trainer.save_model()
