"""LoRA on a Llama-shaped model of 3 billion random bfloat16 parameters, which lies in the folder `base` next to this file.

usage: llama_3b.py writes that folder, one layer at a time
"""

import json
from pathlib import Path

import peft
import torch
import transformers
from safetensors.torch import save_file

transformers.logging.disable_progress_bar()
# A job runs this file in the folder that it came from.
BASE = Path("base")
SIZES = {"hidden_size": 3072, "intermediate_size": 8192, "num_hidden_layers": 28, "num_attention_heads": 24, "num_key_value_heads": 8}


def build():
    model = transformers.AutoModelForCausalLM.from_pretrained(BASE)
    return peft.get_peft_model(model, peft.LoraConfig(r=4, target_modules=["q_proj", "v_proj"], task_type="CAUSAL_LM"))


def train_dataset():
    tokens = torch.randint(32000, (2, 4), generator=torch.Generator().manual_seed(0))
    return [{"input_ids": row, "labels": row} for row in tokens]


test_dataset = train_dataset


def write_base():
    config = transformers.LlamaConfig(**SIZES, vocab_size=32000, dtype="bfloat16", use_cache=False)
    with torch.device("meta"):
        shapes = {name: parameter.shape for name, parameter in transformers.LlamaForCausalLM(config).named_parameters()}
    config.save_pretrained(BASE)
    files = {name: f"layer-{name.split('.')[2]}.safetensors" if "layers" in name else "rest.safetensors" for name in shapes}
    torch.manual_seed(0)
    # Drawing all values would take a minute, so each tensor is a random range of these.
    pool = torch.empty(2**27).uniform_(-0.03, 0.03).bfloat16()

    def random(shape):
        start = int(torch.randint(len(pool) - shape.numel(), ()))
        return torch.ones(shape).bfloat16() if len(shape) == 1 else pool[start : start + shape.numel()].view(shape).clone()

    for file in dict.fromkeys(files.values()):
        save_file({name: random(shapes[name]) for name in shapes if files[name] == file}, BASE / file, {"format": "pt"})
    (BASE / "model.safetensors.index.json").write_text(json.dumps({"metadata": {}, "weight_map": files}))
    print(sum(shape.numel() for shape in shapes.values()))


if __name__ == "__main__":
    BASE = Path(__file__).parent / BASE
    write_base()
