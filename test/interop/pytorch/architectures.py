"""Exports small configurations of six architectures with a plain torch.onnx.export, and records autograd's gradients at another batch size.

usage: architectures.py FOLDER [NAME ...]

For each model it writes NAME.json, with a batch and the initial value and gradient of every parameter, and these files: NAME-1.onnx and
NAME-2.onnx from the default exporter, with a batch of 1 and 2, and NAME-older-1.onnx and NAME-older-2.onnx with dynamo=False. The models
are as their constructors leave them, so many parameters have equal values, which both exporters merge.
"""

import json
import os
import sys
import warnings
from functools import partial

import torch
import torch.nn as nn
import torch.nn.functional as F
from torchvision import models

CLASSES = 5
BATCH = 3


def vit():
    model = models.VisionTransformer(16, 8, num_layers=2, num_heads=2, hidden_dim=8, mlp_dim=16, num_classes=CLASSES)
    # The head starts at zero, which would make every other gradient zero.
    nn.init.normal_(model.heads.head.weight)
    return model, torch.randn(BATCH, 3, 16, 16)


def efficientnet():
    block = models.efficientnet.MBConvConfig
    model = models.EfficientNet([block(1, 3, 1, 8, 8, 1), block(2, 3, 2, 8, 16, 2)], dropout=0.2, num_classes=CLASSES, last_channel=16)
    return model, torch.randn(BATCH, 3, 16, 16)


def convnext():
    block = models.convnext.CNBlockConfig
    return models.ConvNeXt([block(4, 8, 1), block(8, None, 2)], layer_scale=0.5, num_classes=CLASSES), torch.randn(BATCH, 3, 16, 16)


def swin():
    model = models.SwinTransformer([2, 2], 4, depths=[2, 1], num_heads=[2, 2], window_size=[2, 2], num_classes=CLASSES)
    return model, torch.randn(BATCH, 3, 8, 8)


def bert():
    from transformers import BertConfig, BertForSequenceClassification

    sizes = dict(hidden_size=8, num_hidden_layers=2, num_attention_heads=2, intermediate_size=16, max_position_embeddings=8)
    # Token 0 is the padding, whose row of the embedding PyTorch does not train.
    return BertForSequenceClassification(BertConfig(vocab_size=11, num_labels=CLASSES, **sizes)), torch.randint(11, (BATCH, 6))


def gpt2():
    from transformers import GPT2Config, GPT2LMHeadModel

    config = GPT2Config(vocab_size=11, n_positions=8, n_embd=8, n_layer=2, n_head=2, use_cache=False, bos_token_id=0, eos_token_id=0)
    return GPT2LMHeadModel(config), torch.randint(11, (BATCH, 6))


def record(model, data, path):
    result = model(data)
    scores = getattr(result, "logits", result)
    labels = torch.randint(scores.shape[-1], scores.shape[:-1])
    loss = F.cross_entropy(scores.flatten(0, -2), labels.flatten(), reduction="sum")
    loss.backward()

    def flat(tensor):
        return tensor.flatten().tolist()

    parameters = {n: {"shape": list(p.shape), "value": flat(p), "gradient": flat(p.grad)} for n, p in model.named_parameters()}
    with open(path, "w") as file:
        json.dump(
            {"shape": list(data.shape), "data": flat(data), "labels": flat(labels), "loss": loss.item(), "parameters": parameters}, file
        )


def main(folder, names):
    torch.set_num_threads(1)
    warnings.simplefilter("ignore")
    for build in (vit, efficientnet, convnext, swin, bert, gpt2):
        name = build.__name__
        if names and name not in names:
            continue
        torch.manual_seed(1)
        model, data = build()
        record(model.eval(), data, f"{folder}/{name}.json")
        for suffix, export in (("", partial(torch.onnx.export, verbose=False)), ("-older", partial(torch.onnx.export, dynamo=False))):
            for size in (1, 2):
                path = f"{folder}/{name}{suffix}-{size}.onnx"
                if os.path.exists(path):
                    continue
                try:
                    export(model, (data[:size],), path)
                except Exception as error:
                    print(f"PyTorch cannot export {os.path.basename(path)}: {str(error).splitlines()[0]}", flush=True)


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2:])
