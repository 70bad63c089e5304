"""Trains a small classifier of transformers: a BERT with LoRA inside another module, or a ViT. It saves what that then predicts."""

import json
import sys

import numpy
import peft
import tokenizers
import torch
import transformers
from PIL import Image
from torch.utils.data import DataLoader

import gradmesh

kind, folder = sys.argv[1:]
TEXTS = ["good film", "a bad bad film", "bad", "a good one"]
LABELS = torch.tensor([1, 0, 0, 1])
sizes = dict(hidden_size=8, num_hidden_layers=1, num_attention_heads=2, intermediate_size=8)

torch.manual_seed(0)
if kind == "text":
    words = ["[UNK]", "[PAD]", "a", "good", "bad", "film", "one"]
    backend = tokenizers.Tokenizer(tokenizers.models.WordLevel({word: index for index, word in enumerate(words)}, "[UNK]"))
    backend.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    processor = transformers.PreTrainedTokenizerFast(tokenizer_object=backend, pad_token="[PAD]")
    inputs = dict(processor(TEXTS, padding=True, return_tensors="pt"))
    base = transformers.BertForSequenceClassification(transformers.BertConfig(vocab_size=len(words), pad_token_id=1, **sizes))
    # The examples of transformers leave `id2label` as it is.
    base.config.label2id = {"negative": 0, "positive": 1}
    model = peft.get_peft_model(base, peft.LoraConfig(task_type="SEQ_CLS", r=2))
else:
    images = [Image.fromarray(pixels) for pixels in numpy.random.default_rng(0).integers(0, 256, (4, 8, 8, 3), dtype=numpy.uint8)]
    for index, image in enumerate(images):
        image.save(f"{folder}/{index}.png")
    processor = transformers.ViTImageProcessor(size={"height": 8, "width": 8}, image_mean=[0.4, 0.5, 0.6], image_std=[0.2, 0.3, 0.4])
    inputs = dict(processor(images, return_tensors="pt"))
    model = transformers.ViTForImageClassification(transformers.ViTConfig(image_size=8, patch_size=4, **sizes))

module = torch.nn.ModuleDict({"classifier": model}) if kind == "text" else model
optimizer = torch.optim.Adam([parameter for parameter in model.parameters() if parameter.requires_grad], 0.03)
job = gradmesh.attach(module, optimizer, processor)
for _ in job.epochs(10):
    for step in job.steps(DataLoader(range(4), batch_size=4)):
        for rows in step:
            model(**{name: values[rows] for name, values in inputs.items()}, labels=LABELS[rows]).loss.backward()
        optimizer.step()
        optimizer.zero_grad()

probabilities = model.eval()(**inputs).logits.softmax(1)
job.score(0.75, "accuracy", higher_is_better=True)
with open(f"{folder}/{kind}.json", "w") as file:
    json.dump(probabilities.tolist(), file)
