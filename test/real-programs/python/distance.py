"""Prints the Euclidean distance between the weights in two files, and the tensor that adds most to it."""

import sys

import torch
from safetensors.torch import load_file


def read(path):
    if path.endswith(".safetensors"):
        return load_file(path)
    saved = torch.load(path, weights_only=False)
    return saved.get("state_dict", saved)


first, second = map(read, sys.argv[1:])
assert first and first.keys() == second.keys(), "the files have different tensors"
squares = {name: float((first[name].double() - second[name].double()).square().sum()) for name in first}
print(sum(squares.values()) ** 0.5, max(squares, key=squares.get), sep="\n")
