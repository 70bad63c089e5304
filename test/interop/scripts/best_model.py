"""Hugging Face's Trainer, whose best model is that of the first epoch. Only rank 0 writes it, and all ranks load it."""

import sys

import torch
import transformers


class Model(torch.nn.Module):
    """Each epoch adds 1 to the weight, and the evaluation is best at 1."""

    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(()))

    def forward(self, labels):
        return {"loss": -self.weight * 1 if self.training else (self.weight - 1).abs()}


arguments = transformers.TrainingArguments(
    sys.argv[1],
    use_cpu=True,
    num_train_epochs=3,
    optim="sgd",
    learning_rate=1,
    lr_scheduler_type="constant",
    per_device_train_batch_size=1,
    per_device_eval_batch_size=1,
    eval_strategy="epoch",
    save_strategy="epoch",
    save_total_limit=2,
    load_best_model_at_end=True,
    average_tokens_across_devices=False,
    report_to="none",
    disable_tqdm=True,
)
data = [{"labels": 0}] * 2
trainer = transformers.Trainer(Model(), arguments, train_dataset=data, eval_dataset=data)
trainer.train()
print("final error", round(trainer.evaluate()["eval_loss"], 3), "on rank", arguments.process_index)
# A thread of Gloo can abort the process if it still holds a tensor when Python exits.
torch.distributed.barrier()
torch.distributed.destroy_process_group()
