"""The folder 'pretrained' of a script loads with diffusers."""

import pytest
import torch
from local_job import LocalJob
from problems import assert_same, distance
from torch.utils.data import DataLoader

import gradmesh

diffusers = pytest.importorskip("diffusers")
peft = pytest.importorskip("peft")

# This class is imported on first use, which would happen again in every forked process.
from diffusers import UNet2DConditionModel  # noqa: E402


def unet():
    torch.manual_seed(0)
    blocks = {"down_block_types": ["DownBlock2D"], "up_block_types": ["UpBlock2D"], "block_out_channels": [8]}
    return UNet2DConditionModel(in_channels=1, out_channels=1, layers_per_block=1, norm_num_groups=2, cross_attention_dim=4, **blocks)


def denoise(is_adapted):
    model = unet()
    if is_adapted:
        model.requires_grad_(False).add_adapter(peft.LoraConfig(r=2, target_modules=["to_v"]))
    optimizer = torch.optim.SGD([parameter for parameter in model.parameters() if parameter.requires_grad], 0.5)
    job = gradmesh.attach(model, optimizer)
    loader = DataLoader(torch.randn(8, 1, 4, 4), 4)
    for _ in job.epochs(1):
        for step in job.steps(loader):
            for images in step:
                (model(images, 1, images[:, 0]).sample - images).square().mean().backward()
            optimizer.step()
    return prediction(model)


def prediction(model):
    return {"images": model(torch.ones(1, 1, 4, 4), 1, torch.ones(1, 4, 4)).sample.detach()}


@pytest.mark.parametrize("is_adapted", [False, True])
def test_a_model_of_diffusers_or_its_adapter_loads(is_adapted):
    with LocalJob(lambda: denoise(is_adapted)) as job:
        expected = job.finish()
        assert job.warnings == []
        if is_adapted:
            loaded = unet()
            loaded.load_lora_adapter(job.folder / "pretrained", prefix=None, weight_name="pytorch_lora_weights.safetensors")
        else:
            loaded = diffusers.AutoModel.from_pretrained(str(job.folder / "pretrained"))
    assert distance(expected, prediction(unet())) > 1e-4
    assert_same(prediction(loaded), expected)
