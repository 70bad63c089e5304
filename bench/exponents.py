"""Prints the share of real gradients' bytes that the allreduce's exponent coding saves."""

from pathlib import Path

import numpy as np
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

MODEL = "distilbert/distilgpt2"
# These follow native/src/core/exponents.cc.
BLOCK_VALUES = 128
WINDOW = 14


def report(name: str, gradients: list[torch.Tensor]) -> None:
    values = torch.cat([gradient.flatten() for gradient in gradients])
    exponents = (values.numpy().view(np.int32) >> 23).astype(np.uint8)
    savings = []
    # A rank's slice may begin in the middle of a row.
    for start in (0, BLOCK_VALUES // 2):
        count = (len(exponents) - start) // BLOCK_VALUES
        blocks = exponents[start : start + count * BLOCK_VALUES].reshape(count, BLOCK_VALUES)
        is_far = blocks.max(axis=1, keepdims=True) - blocks >= WINDOW
        escapes = np.count_nonzero(is_far & (blocks > 0))
        savings.append(4 - 8 * (count + escapes) / blocks.size)
    least, most = sorted(savings)
    print(f"{name}: float32 {least / 32:.1%} to {most / 32:.1%}, bfloat16 {least / 16:.1%} to {most / 16:.1%}")


torch.manual_seed(0)
text = (Path(__file__).parents[1] / "LICENSE-APACHE").read_text()
tokens = AutoTokenizer.from_pretrained(MODEL)(" ".join(text.split()[:400]), return_tensors="pt").input_ids[0, :256].view(2, 128)
model = AutoModelForCausalLM.from_pretrained(MODEL).train()
model(tokens, labels=tokens).loss.backward()
report(MODEL, [parameter.grad for parameter in model.parameters()])
report("its transformer blocks", [parameter.grad for parameter in model.transformer.h.parameters()])
