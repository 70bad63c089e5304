import torch
from common import LABELS, show
from transformers import BertConfig, BertForSequenceClassification, Trainer, TrainingArguments

sizes = dict(vocab_size=30, hidden_size=16, num_hidden_layers=2, num_attention_heads=2, intermediate_size=32)
model = BertForSequenceClassification(BertConfig(**sizes, hidden_dropout_prob=0, attention_probs_dropout_prob=0))
data = [
    {"input_ids": torch.randint(1, 30, (8,)), "attention_mask": torch.arange(8) < 3 + i % 6, "label": int(y)} for i, y in enumerate(LABELS)
]
arguments = TrainingArguments(
    "out", num_train_epochs=2, per_device_train_batch_size=16, eval_strategy="epoch", optim="sgd", learning_rate=0.1, report_to=[]
)
Trainer(model, arguments, train_dataset=data, eval_dataset=data[:16]).train()
show(model)
