"""What the programs for Hugging Face's Trainer have in common."""

from typing import Any

from transformers import AutoModelForCausalLM, LlamaConfig, TrainerCallback

from clock import mark

VOCABULARY = 500
SETTINGS = {"output_dir": "out", "num_train_epochs": 1, "use_cpu": True, "disable_tqdm": True, "ddp_find_unused_parameters": False}


class Clock(TrainerCallback):
    def on_step_end(self, *_: Any, **__: Any) -> None:
        mark("step")

    def on_evaluate(self, *_: Any, **__: Any) -> None:
        mark("validation")

    def on_save(self, *_: Any, **__: Any) -> None:
        mark("save")


def llama(width: int, layers: int) -> Any:
    config = LlamaConfig(
        vocab_size=VOCABULARY, hidden_size=width, intermediate_size=2 * width, num_hidden_layers=layers, num_attention_heads=2
    )
    return AutoModelForCausalLM.from_config(config)
