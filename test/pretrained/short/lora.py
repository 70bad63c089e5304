"""Fine-tunes distilgpt2 with LoRA on the mail corpus of Apache SpamAssassin. With a folder as its argument, it scores that adapter."""

import json
import os
import sys
from pathlib import Path

import peft
import torch
import transformers

import gradmesh.hf

NAME = "distilbert/distilgpt2"
tokenizer = transformers.AutoTokenizer.from_pretrained(NAME)
tokenizer.pad_token = tokenizer.eos_token
collate = transformers.DataCollatorForLanguageModeling(tokenizer, mlm=False)
paths = sorted(Path(os.environ["GRADMESH_SPAM_ASSASSIN"], "data", "easy-ham-1").glob("*.txt"))[:108]
texts = [tokenizer(path.read_text(errors="replace")[:400], truncation=True, max_length=24) for path in paths]
base = transformers.AutoModelForCausalLM.from_pretrained(NAME)

if len(sys.argv) > 1:
    batch = collate(texts[96:])
    saved = transformers.AutoTokenizer.from_pretrained(sys.argv[1])
    assert saved.pad_token == tokenizer.pad_token and saved("Dear all,")["input_ids"] == tokenizer("Dear all,")["input_ids"]
    with torch.no_grad():
        before = base(**batch).loss.item()
        print(json.dumps({"before": before, "after": peft.PeftModel.from_pretrained(base, sys.argv[1])(**batch).loss.item()}))
    sys.exit()

model = peft.get_peft_model(base, peft.LoraConfig(task_type="CAUSAL_LM", r=4, lora_alpha=16, fan_in_fan_out=True))
settings = transformers.TrainingArguments(
    "unused", per_device_train_batch_size=6, num_train_epochs=1, learning_rate=5e-3, save_strategy="no", disable_tqdm=True
)
trainer = gradmesh.hf.Trainer(model, settings, train_dataset=texts[:96], data_collator=collate, processing_class=tokenizer)
trainer.train()
