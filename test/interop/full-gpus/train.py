"""A Trainer script in bfloat16 that knows nothing of gradmesh. Each step pauses for the seconds in the file of its first argument."""

import sys
import time
from pathlib import Path

import torch
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainerCallback, TrainingArguments

slow, result = sys.argv[1:]


class Pace(TrainerCallback):
    def on_step_end(self, *_, **__):
        time.sleep(float(Path(slow).read_text() or 0))


def weights_of(model):
    return torch.cat([parameter.detach().cpu().flatten() for parameter in model.parameters()]).float()


torch.manual_seed(0)
config = LlamaConfig(vocab_size=256, hidden_size=128, intermediate_size=256, num_hidden_layers=4, num_attention_heads=2, use_cache=False)
model = LlamaForCausalLM(config).bfloat16()
initial = weights_of(model)
samples = [{"input_ids": tokens, "labels": tokens} for tokens in torch.randint(256, (160, 3))]
arguments = TrainingArguments(
    "out",
    per_device_train_batch_size=1,
    gradient_accumulation_steps=8,
    num_train_epochs=1,
    learning_rate=0.01,
    adam_epsilon=0.01,
    lr_scheduler_type="constant",
    save_strategy="no",
    disable_tqdm=True,
    report_to=[],
)
Trainer(model, arguments, train_dataset=samples, callbacks=[Pace()]).train()
(weights_of(model) - initial).numpy().tofile(result)
print("peak", torch.cuda.max_memory_allocated(), "gradients", sum(parameter.nbytes for parameter in model.parameters()))
