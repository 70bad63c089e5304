"""A tiny GPT-2 with tied embeddings. As a program, it compares a run's result with the model.safetensors of another run."""

import sys

import torch
import transformers


def build():
    dropout = dict.fromkeys(("resid_pdrop", "embd_pdrop", "attn_pdrop"), 0)
    sizes = {"vocab_size": 23, "n_positions": 8, "n_embd": 10, "n_layer": 3, "n_head": 2}
    model = transformers.GPT2LMHeadModel(transformers.GPT2Config(**sizes, **dropout, bos_token_id=0, eos_token_id=0))
    model.transformer.wpe.requires_grad_(False)
    return model


def train_dataset():
    tokens = torch.randint(23, (40, 8), generator=torch.Generator().manual_seed(0))
    return [{"input_ids": row, "labels": row} for row in tokens]


if __name__ == "__main__":
    from safetensors.torch import load_file

    run, reference = sys.argv[1:]
    expected = load_file(f"{reference}/model.safetensors")
    loaded, report = transformers.AutoModelForCausalLM.from_pretrained(f"{run}/pretrained", output_loading_info=True)
    assert not any(report.values()), report
    assert loaded.lm_head.weight is loaded.transformer.wte.weight
    built = build()
    built.load_state_dict(load_file(f"{run}/model.safetensors"))
    print(max((tensor - expected[name]).abs().max().item() for model in (loaded, built) for name, tensor in model.state_dict().items()))
