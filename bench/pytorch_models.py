"""The modules that ddp.py trains, as pytorch-engine.ts gives them to gradmesh."""

from networks import build


def mlp():
    return build("mlp")[1]


def lenet():
    return build("lenet")[1]


def resnet20():
    return build("resnet20")[1]
