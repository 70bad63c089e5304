"""Exports a tiny BERT and Llama with torch.onnx.export's defaults, and writes PyTorch's results for one batch to expected.json."""

import json
import sys

import torch
import torch.nn.functional as F
import transformers
from torch import nn

VOCABULARY, LENGTH, CLASSES = 20, 6, 3


class Logits(nn.Module):
    def __init__(self, model: nn.Module) -> None:
        super().__init__()
        self.model = model

    def forward(self, input_ids: torch.Tensor, attention_mask: torch.Tensor) -> torch.Tensor:
        return self.model(input_ids=input_ids, attention_mask=attention_mask).logits


folder = sys.argv[1]
torch.manual_seed(0)
sizes = dict(vocab_size=VOCABULARY, hidden_size=8, num_hidden_layers=1, num_attention_heads=2, intermediate_size=16, initializer_range=0.3)
bert = Logits(transformers.BertForSequenceClassification(transformers.BertConfig(**sizes, max_position_embeddings=8, num_labels=CLASSES)))
llama = Logits(transformers.LlamaForCausalLM(transformers.LlamaConfig(**sizes, num_key_value_heads=1, use_cache=False)))
mask = (torch.arange(LENGTH) < torch.tensor([[6], [2], [3], [5], [4]])).long()
ids = torch.randint(1, VOCABULARY, mask.shape) * mask
expected = {"ids": ids.flatten().tolist(), "mask": mask.flatten().tolist(), "models": {}}

for name, model, batch, dynamo in [
    ("bert", bert, 1, True),
    ("llama", llama, 1, True),
    ("bert-traced", bert, 1, False),
    ("llama-traced-3", llama, 3, False),
]:
    model.eval().zero_grad()
    example = (ids[-batch:], mask[-batch:])
    torch.onnx.export(model, example, f"{folder}/{name}.onnx", input_names=["input_ids", "attention_mask"], dynamo=dynamo, verbose=False)
    labels = torch.where(mask == 1, (ids + 1) % VOCABULARY, -1) if model is llama else torch.tensor([2, 0, 1, 1, 0])
    logits = model(ids, mask)
    loss = F.cross_entropy(logits.flatten(0, -2), labels.flatten(), ignore_index=-1, reduction="sum")
    loss.backward()
    expected["models"][name] = {
        "batch": batch,
        "labels": labels.flatten().tolist(),
        "logits": logits.flatten().tolist(),
        "totals": [loss.item(), (labels >= 0).sum().item(), (logits.argmax(-1) == labels).sum().item()],
        "gradients": {key: value.grad.flatten().tolist() for key, value in model.named_parameters()},
    }

with open(f"{folder}/expected.json", "w") as file:
    json.dump(expected, file)
