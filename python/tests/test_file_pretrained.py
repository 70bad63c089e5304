# also runs in: oldest_libraries
"""Trains small Hugging Face models for a step, and loads the folder 'pretrained' of each with the library's own functions."""

import contextlib
import io
import json
import os
import unittest

import peft
import tokenizers
import torch
import transformers
from file_trainer import LINEAR, close, samples, submit
from safetensors.torch import load_file

MODELS = """
import peft, tokenizers, transformers

def gpt2(**settings):
    sizes = dict(vocab_size=8, n_positions=8, n_embd=8, n_layer=1, n_head=2, bos_token_id=0, eos_token_id=0)
    return transformers.GPT2LMHeadModel(transformers.GPT2Config(**sizes, **settings))

def untied(): return gpt2(tie_word_embeddings=False)
def compiled(): return torch.compile(gpt2(), backend="eager")
def lora(): return peft.get_peft_model(gpt2(), peft.LoraConfig(task_type="CAUSAL_LM", fan_in_fan_out=True))
def prompt(): return peft.get_peft_model(gpt2(), peft.PromptTuningConfig(task_type="CAUSAL_LM", num_virtual_tokens=2))

def tied_layers():
    model = gpt2()
    model.transformer.ln_f.weight = model.transformer.h[0].ln_1.weight
    return model

def lora_and(pattern):
    model = lora()
    for name, parameter in model.named_parameters():
        parameter.requires_grad |= pattern in name
    return model

def lora_and_embeddings(): return lora_and("wte")
def lora_and_norm(): return lora_and("ln_f")

def other_head():
    model = untied()
    model.lm_head = nn.Linear(8, 8)
    return model

class Distilled(nn.Module):
    def __init__(self):
        super().__init__()
        self.student, self.teacher = gpt2(), gpt2().requires_grad_(False)
    def forward(self, **inputs): return self.student(**inputs)

class Pair(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.second, self.scale = gpt2(), gpt2(), nn.Parameter(torch.ones(()))
    def forward(self, input_ids): return self.scale * self.first(input_ids).logits + self.second(input_ids).logits

def distilled(): return Distilled()
def pair(): return Pair()

tokens = torch.randint(8, (8, 6), generator=torch.Generator().manual_seed(0))
train_dataset = [{"input_ids": x, "labels": x} for x in tokens]
"""
TOKENIZER = """
words = tokenizers.Tokenizer(tokenizers.models.WordLevel({"?": 0, "a": 1, "b": 2}, "?"))
words.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=words, pad_token="?")
"""


class Run:
    """A job after one step. `model` is a new module with the weights of its model.safetensors."""

    def __init__(self, builder, code=MODELS, metadata=None, **settings):
        self.trainer = trainer = submit(code, builder=builder, **settings)
        trainer.step_in_parts(range(8))
        trainer.update(rate=1)
        self.folder = os.path.join(trainer.source, "pretrained")
        path = os.path.join(trainer.source, "model.safetensors")
        self.files = trainer.call("export", path=path, metadata=metadata or {}, parameters=trainer.places["parameters"])["files"]
        self.model = self.built(builder)
        self.model.load_state_dict(load_file(path))

    def built(self, builder):
        torch.manual_seed(1)
        return getattr(self.trainer.file, builder)().eval()

    def loaded(self, name="", kind=transformers.AutoModelForCausalLM):
        model, report = kind.from_pretrained(os.path.join(self.folder, name), output_loading_info=True)
        assert not any(report.values()), report
        return model

    def check(self, loaded, model):
        close(loaded(self.trainer.file.tokens).logits, model(self.trainer.file.tokens).logits)


class Pretrained(unittest.TestCase):
    def test_a_model_loads_with_the_ties_that_it_has(self):
        for builder, is_tied in (("gpt2", True), ("untied", False), ("tied_layers", True)):
            with self.subTest(builder):
                run = Run(builder, freeze=["*.wpe.*"])
                loaded = run.loaded()
                run.check(loaded, run.model)
                self.assertFalse(torch.equal(loaded.lm_head.weight, run.built(builder).lm_head.weight))
                self.assertEqual(loaded.lm_head.weight is loaded.transformer.wte.weight, is_tied)
                self.assertEqual(run.trainer.warnings, "")

    def test_wrappers_and_frozen_models_are_left_out(self):
        run = Run("distilled")
        run.check(run.loaded(), run.model.student)
        self.assertEqual(run.trainer.warnings, "")
        with torch.compiler.set_stance("force_eager"):
            run = Run("compiled")
            run.check(run.loaded(), run.model)

    def test_several_models_get_a_folder_each_and_other_parameters_are_named(self):
        run = Run("pair")
        run.check(run.loaded("first"), run.model.first)
        run.check(run.loaded("second"), run.model.second)
        self.assertIn("will lack the trained parameters 'scale'", run.trainer.warnings)

    def test_a_model_that_its_config_does_not_describe_is_not_saved_whole(self):
        run = Run("other_head")
        self.assertIn("GPT2LMHeadModel differs from its config in 'lm_head.bias'", run.trainer.warnings)
        self.assertIn("will lack the trained parameters 'lm_head.weight', 'lm_head.bias'", run.trainer.warnings)
        close(run.loaded(kind=transformers.AutoModel).wte.weight, run.model.transformer.wte.weight)

    def test_an_adapter_loads_into_its_base_model(self):
        for builder in ("lora", "prompt", "lora_and_embeddings"):
            with self.subTest(builder):
                run = Run(builder, MODELS + "def loss(output, target): return output.logits.square().mean()\n")
                self.assertNotIn("pretrained/model.safetensors", run.files)
                self.assertNotIn("will lack", run.trainer.warnings)
                run.check(peft.PeftModel.from_pretrained(run.built("gpt2"), run.folder), run.model)
        self.assertRegex(Run("lora_and_norm").trainer.warnings, r"will lack the trained parameters '\S+ln_f.weight', '\S+ln_f.bias';")

    def test_the_tokenizer_is_that_of_the_file_or_of_the_data(self):
        run = Run("gpt2", MODELS + TOKENIZER)
        self.assertEqual(transformers.AutoTokenizer.from_pretrained(run.folder)("b a")["input_ids"], [2, 1])

        words = tokenizers.Tokenizer.from_str(run.trainer.file.words.to_str())
        words.add_special_tokens(["?"])
        description = {"preprocessing": {"inputs": [{"settings": {"tokenizer": words.to_str(), "padding": 0}}]}}
        run = Run("gpt2", metadata={"gradmesh.description": json.dumps(description)})
        self.assertEqual(transformers.AutoTokenizer.from_pretrained(run.folder)(["b a", "a"], padding=True)["input_ids"], [[2, 1], [1, 0]])

        run = Run("gpt2", MODELS + "def tokenizer(text): return [0]\n")
        self.assertEqual(sorted(os.listdir(run.folder)), ["config.json", "generation_config.json", "model.safetensors"])
        self.assertIn("to add a tokenizer, assign it to 'tokenizer'", run.trainer.summary)

    def test_a_folder_that_cannot_be_returned_does_not_fail_the_job(self):
        code = MODELS + "def named(): return peft.get_peft_model(gpt2(), peft.LoraConfig(fan_in_fan_out=True), 'my adapter')\n"
        with contextlib.redirect_stderr(io.StringIO()) as printed:
            run = Run("named", code)
        self.assertEqual((run.files, os.path.exists(run.folder)), ([], False))
        self.assertRegex(printed.getvalue(), "warning: the run has no folder 'pretrained'.*my adapter")

    def test_other_modules_have_no_folder(self):
        trainer = submit(LINEAR, samples(0))
        trainer.exported()
        self.assertFalse(os.path.exists(os.path.join(trainer.source, "pretrained")))
