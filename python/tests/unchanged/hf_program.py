"""The beginning of the scripts for Hugging Face's Trainer. An epoch has 11 batches in 4 steps, and the last of each is short."""

import torch
from transformers import GPT2Config, GPT2ForSequenceClassification, GPT2LMHeadModel, Trainer, TrainerCallback, TrainingArguments

torch.manual_seed(0)
tokens = torch.randint(1, 16, (43, 8))
masks = torch.arange(8) < torch.randint(2, 9, (43, 1))
texts = [{"input_ids": x, "attention_mask": m.long(), "labels": x.masked_fill(~m, -100)} for x, m in zip(tokens, masks, strict=True)]
classes = [{"input_ids": x, "labels": x[-1] % 2} for x in tokens]


def create(kind=Trainer, data=texts, callbacks=(), model=None, metrics=None, **options):
    sizes = dict(vocab_size=16, n_positions=8, n_embd=8, n_layer=1, n_head=2, bos_token_id=0, eos_token_id=0, pad_token_id=0)
    config = GPT2Config(**sizes, resid_pdrop=0, embd_pdrop=0, attn_pdrop=0, initializer_range=0.3)
    model = model or (GPT2ForSequenceClassification if data is classes else GPT2LMHeadModel)(config)
    settings = dict(output_dir="out", per_device_train_batch_size=4, gradient_accumulation_steps=3, num_train_epochs=2)
    settings |= dict(optim="sgd", learning_rate=0.1, logging_steps=3, use_cpu=True, report_to=[])
    arguments = TrainingArguments(**settings | options)
    held_out = (classes if data is classes else texts)[:9]
    return kind(model, arguments, train_dataset=data, eval_dataset=held_out, callbacks=list(callbacks), compute_metrics=metrics)


def train(*args, **options):
    trainer = create(*args, **options)
    trainer.train(resume_from_checkpoint=trainer.args.resume_from_checkpoint)
    trainer.save_model()
    trainer.save_state()
    return trainer


class Average(TrainerCallback):
    """It keeps a moving average in plain attributes, and gives it to the model at the end."""

    def __init__(self):
        self.average = None
        self.updates = 0

    def on_step_end(self, args, state, control, model, **_):
        self.average = self.average or [parameter.detach().clone() for parameter in model.parameters()]
        self.updates += 1
        for average, parameter in zip(self.average, model.parameters(), strict=True):
            average.data.lerp_(parameter.data, 1 / self.updates)

    def on_train_end(self, args, state, control, model, **_):
        for average, parameter in zip(self.average, model.parameters(), strict=True):
            parameter.data.copy_(average)
