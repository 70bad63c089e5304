"""A small Llama in bfloat16. `build` trains all of it, and `adapted` trains a float32 adapter on the frozen model."""

import peft
import torch
import transformers


def build():
    sizes = {"hidden_size": 16, "intermediate_size": 24, "num_hidden_layers": 2, "num_attention_heads": 2, "vocab_size": 33}
    return transformers.LlamaForCausalLM(transformers.LlamaConfig(**sizes, initializer_range=0.2)).bfloat16()


def adapted():
    return peft.get_peft_model(build(), peft.LoraConfig(r=3, target_modules=["q_proj", "v_proj"], task_type="CAUSAL_LM"))


def mixed():
    """PEFT leaves the modules to save in the model's type."""
    return peft.get_peft_model(build(), peft.LoraConfig(r=3, modules_to_save=["lm_head", "input_layernorm"], task_type="CAUSAL_LM"))


def train_dataset():
    tokens = torch.randint(33, (16, 8), generator=torch.Generator().manual_seed(0))
    return [{"input_ids": row, "labels": row} for row in tokens]
