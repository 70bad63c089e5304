"""Trains LoRA adapters on all linear layers of a small Llama with TRL, and saves them."""

import sys

import torch
from datasets import Dataset
from peft import LoraConfig
from tokenizers import Tokenizer, models
from transformers import PreTrainedTokenizerFast, set_seed
from trl import SFTConfig, SFTTrainer

from clock import RANKS
from hf_common import SETTINGS, VOCABULARY, Clock, llama

STEPS = int(sys.argv[1])
BATCH = 8

set_seed(0)
words = models.WordLevel({str(number): number for number in range(VOCABULARY)}, unk_token="0")
tokenizer = PreTrainedTokenizerFast(tokenizer_object=Tokenizer(words), pad_token="0", bos_token="1", eos_token="2")
lengths = torch.randint(24, 33, (STEPS * BATCH,)).tolist()
data = Dataset.from_dict({"input_ids": [torch.randint(3, VOCABULARY, (length,)).tolist() for length in lengths]})
SFTTrainer(
    llama(width=128, layers=12),
    SFTConfig(per_device_train_batch_size=BATCH // RANKS, bf16=False, gradient_checkpointing=False, **SETTINGS),
    train_dataset=data,
    processing_class=tokenizer,
    peft_config=LoraConfig(r=8, target_modules="all-linear", task_type="CAUSAL_LM"),
    callbacks=[Clock()],
).train()
