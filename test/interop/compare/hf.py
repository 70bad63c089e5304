"""Trains a one-layer BERT with Hugging Face's Trainer, and logs the validation loss of the job's model and of its last checkpoint."""

import torch
from transformers import BertConfig, BertForSequenceClassification, TrainingArguments

import gradmesh.hf

torch.manual_seed(0)
rows = [{"input_ids": ids, "labels": (ids[0] > 10).long()} for ids in torch.randint(3, 20, (400, 2))]
sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2, "max_position_embeddings": 2}
model = BertForSequenceClassification(BertConfig(vocab_size=20, **sizes))
settings = {"num_train_epochs": 3, "per_device_train_batch_size": 16, "learning_rate": 1e-2, "logging_steps": 5, "disable_tqdm": True}
trainer = gradmesh.hf.Trainer(
    model,
    TrainingArguments("out", eval_strategy="epoch", save_strategy="epoch", **settings),
    train_dataset=rows[:320],
    eval_dataset=rows[320:],
    compute_metrics=lambda result: {"accuracy": float((result.predictions.argmax(-1) == result.label_ids).mean())},
)
trainer.train()
trainer.evaluate(metric_key_prefix="final")
model.load_state_dict(BertForSequenceClassification.from_pretrained(f"out/checkpoint-{trainer.state.global_step}").state_dict())
trainer.evaluate(metric_key_prefix="saved")
