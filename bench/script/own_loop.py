"""A hand-written loop, which runs unchanged alone and under `mesh python`. Under torchrun, it is ported to DistributedDataParallel.

usage: own_loop.py STEPS gpt|gpt-accumulating|resnet18|unet|lora|lora-outside|mlp|simulated|narrow-gpt2|narrow-resnet50
"""

import contextlib
import itertools
import os
import sys
import time

import torch
from torch import nn
from torch.nn.functional import cross_entropy

from clock import RANKS, mark

steps, name = int(sys.argv[1]), sys.argv[2]
accumulation = 4 if name == "gpt-accumulating" else 1
torch.manual_seed(0)


class Gpt(nn.Module):
    def __init__(self):
        super().__init__()
        self.tokens, self.positions = nn.Embedding(96, 256), nn.Embedding(128, 256)
        layer = nn.TransformerEncoderLayer(256, 4, 1024, 0.0, "gelu", batch_first=True, norm_first=True)
        self.blocks = nn.TransformerEncoder(layer, 4, nn.LayerNorm(256), enable_nested_tensor=False)
        self.head = nn.Linear(256, 96)
        self.register_buffer("mask", nn.Transformer.generate_square_subsequent_mask(128))

    def forward(self, tokens, targets):
        logits = self.head(self.blocks(self.tokens(tokens) + self.positions.weight, self.mask, is_causal=True))
        return logits, cross_entropy(logits.flatten(0, 1), targets.flatten())


class SimulatedBlock(torch.autograd.Function):
    """Takes a twelfth of the device's time, as in bench/elastic/task.py, and gives its ballast a dense gradient."""

    @staticmethod
    def forward(context, x, ballast):
        context.save_for_backward(ballast)
        context.seconds = len(x) * 0.025 / 12
        time.sleep(context.seconds / 3)
        # Reading the ballast makes this block wait for it, as a layer waits for its weights.
        return x + 0 * ballast[0]

    @staticmethod
    def backward(context, gradient):
        time.sleep(2 * context.seconds / 3)
        return gradient, context.saved_tensors[0] * (gradient.sum() / 100)


class Simulated(nn.Module):
    def __init__(self):
        super().__init__()
        self.ballast = nn.ParameterList(torch.rand(200_000) for _ in range(12))
        self.head = nn.Linear(32, 10)

    def forward(self, x):
        for ballast in self.ballast:
            x = SimulatedBlock.apply(x, ballast)
        return self.head(x)


def convolutions(*widths):
    layers = ((nn.Conv2d(a, b, 3, padding=1, bias=False), nn.BatchNorm2d(b), nn.ReLU(inplace=True)) for a, b in itertools.pairwise(widths))
    return nn.Sequential(*itertools.chain(*layers))


class UNet(nn.Module):
    def __init__(self):
        super().__init__()
        self.down = nn.ModuleList(convolutions(a, b, b) for a, b in itertools.pairwise((3, 32, 64, 128, 256)))
        self.up = nn.ModuleList(convolutions(3 * width, width, width) for width in (128, 64, 32))
        self.head = nn.Conv2d(32, 4, 1)

    def forward(self, x):
        skipped = [self.down[0](x)]
        for block in self.down[1:]:
            skipped.append(block(nn.functional.max_pool2d(skipped[-1], 2)))
        x = skipped.pop()
        for block in self.up:
            x = block(torch.cat([nn.functional.interpolate(x, scale_factor=2), skipped.pop()], 1))
        return self.head(x)


def narrow_resnet50():
    """It has the operators and the tensors of ResNet-50, but so little width that a step is the host's cost alone."""
    from torchvision.models.resnet import Bottleneck

    layers, channels = [nn.Conv2d(3, 4, 7, 2, 3, bias=False), nn.BatchNorm2d(4), nn.ReLU(inplace=True), nn.MaxPool2d(3, 2, 1)], 4
    for blocks, width, stride in ((3, 1, 1), (4, 2, 2), (6, 3, 2), (3, 4, 2)):
        shortcut = nn.Sequential(nn.Conv2d(channels, 4 * width, 1, stride, bias=False), nn.BatchNorm2d(4 * width))
        layers += [Bottleneck(channels, width, stride, shortcut), *(Bottleneck(4 * width, width) for _ in range(blocks - 1))]
        channels = 4 * width
    return nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(channels, 10))


def loss_of(module):
    if name == "narrow-gpt2":
        tokens = torch.randint(64, (4 // RANKS, 8))
        return module(input_ids=tokens, labels=tokens).loss
    if name == "narrow-resnet50":
        return cross_entropy(module(torch.rand(4 // RANKS, 3, 32, 32)), torch.randint(10, (4 // RANKS,)))
    if name.startswith("gpt"):
        tokens = torch.randint(96, (32 // RANKS, 129))
        return module(tokens[:, :-1], tokens[:, 1:])[1]
    if name == "lora":
        tokens = torch.randint(50257, (8 // RANKS, 64))
        return module(input_ids=tokens, labels=tokens).loss
    if name == "lora-outside":
        tokens = torch.randint(50257, (8 // RANKS, 65))
        return cross_entropy(module(input_ids=tokens[:, :-1]).logits.flatten(0, 1), tokens[:, 1:].flatten())
    if name == "unet":
        return cross_entropy(module(torch.rand(16 // RANKS, 3, 64, 64)), torch.randint(4, (16 // RANKS, 64, 64)))
    shape = (3, 64, 64) if name == "resnet18" else (32,)
    rows = (120 if name == "simulated" else 64) // RANKS
    return cross_entropy(module(torch.rand(rows, *shape)), torch.randint(10, (rows,)))


if name.startswith("gpt"):
    model = Gpt()
elif name == "simulated":
    model = Simulated()
elif name == "narrow-resnet50":
    model = narrow_resnet50()
elif name == "narrow-gpt2":
    import transformers

    config = transformers.GPT2Config(vocab_size=64, n_positions=8, n_embd=8, n_head=2, bos_token_id=0, eos_token_id=0)
    model = transformers.GPT2LMHeadModel(config).train()
elif name == "resnet18":
    import torchvision

    model = torchvision.models.resnet18(num_classes=10)
elif name == "unet":
    model = UNet()
elif name.startswith("lora"):
    import peft
    import transformers

    base = transformers.AutoModelForCausalLM.from_pretrained(os.environ["BENCHMARK_MODEL"])
    model = peft.get_peft_model(base, peft.LoraConfig(task_type="CAUSAL_LM", fan_in_fan_out=True)).train()
else:
    model = nn.Sequential(nn.Linear(32, 256), nn.ReLU(), nn.Linear(256, 256), nn.ReLU(), nn.Linear(256, 10))
optimizer = torch.optim.AdamW([weight for weight in model.parameters() if weight.requires_grad], 1e-4)
if RANKS > 1:
    torch.distributed.init_process_group("gloo")
    model = nn.parallel.DistributedDataParallel(model, bucket_cap_mb=0.5 if name == "simulated" else None)

for _ in range(steps):
    for batch in range(accumulation):
        with model.no_sync() if RANKS > 1 and batch < accumulation - 1 else contextlib.nullcontext():
            (loss_of(model) / accumulation).backward()
    optimizer.step()
    optimizer.zero_grad()
    mark("step")
if RANKS > 1:
    torch.distributed.destroy_process_group()
