"""A small LLaVA. Only two of its samples have an image, and the submission traces neither."""

import torch
from transformers import CLIPVisionConfig, LlamaConfig, LlavaConfig, LlavaForConditionalGeneration

SIZES = {"hidden_size": 8, "intermediate_size": 12, "num_hidden_layers": 3, "num_attention_heads": 2}
IMAGE_TOKEN = 19


def build():
    vision, text = CLIPVisionConfig(**SIZES, image_size=8, patch_size=4), LlamaConfig(**SIZES, vocab_size=20)
    return LlavaForConditionalGeneration(LlavaConfig(vision_config=vision, text_config=text, image_token_index=IMAGE_TOKEN))


def train_dataset():
    samples = [{"input_ids": torch.randint(IMAGE_TOKEN, (8,))} for _ in range(100)]
    for index in (7, 8):
        samples[index]["input_ids"][:4] = IMAGE_TOKEN
        samples[index]["pixel_values"] = torch.randn(3, 8, 8)
    return samples


def collate(samples):
    tokens = torch.stack([sample["input_ids"] for sample in samples])
    images = [sample["pixel_values"] for sample in samples if "pixel_values" in sample]
    batch = {"input_ids": tokens, "labels": tokens.masked_fill(tokens == IMAGE_TOKEN, -100)}
    return batch | ({"pixel_values": torch.stack(images)} if images else {})
