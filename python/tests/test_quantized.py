"""Quantized bases and 8-bit optimizers end like a plain loop, also when trainers join, die and resume."""

import pytest
import torch
from file_trainer import Trainer, close, submit
from local_job import LocalJob, train_through_churn
from problems import Problem, assert_same, distance
from safetensors.torch import load_file
from torch import nn
from torch.nn import functional

bitsandbytes = pytest.importorskip("bitsandbytes")
torchao_optim = pytest.importorskip("torchao.optim")
transformers = pytest.importorskip("transformers")
peft = pytest.importorskip("peft")

from test_frameworks import run_trainer  # noqa: E402
from torchao.quantization import Int8WeightOnlyConfig, quantize_  # noqa: E402
from transformers import LlamaForCausalLM  # noqa: E402

import gradmesh.hf  # noqa: E402

WIDTH = 128


@pytest.fixture(autouse=True)
def _without_compiling(monkeypatch):
    """The optimizers of torchao would compile their step in every process."""
    monkeypatch.setattr(torch, "compile", lambda function, **_: function)


def four_bits(layer):
    quantized = bitsandbytes.nn.Linear4bit(WIDTH, WIDTH, quant_type="nf4", compute_dtype=torch.float32)
    quantized.load_state_dict(layer.state_dict())
    return quantized.to("cpu")


def eight_bits(layer):
    quantize_(layer, Int8WeightOnlyConfig())
    return layer


class Adapted(nn.Module):
    def __init__(self, quantize):
        super().__init__()
        self.first, self.base = nn.Linear(4, WIDTH), quantize(nn.Linear(WIDTH, WIDTH)).requires_grad_(False)
        self.down, self.up, self.last = nn.Linear(WIDTH, 2), nn.Linear(2, WIDTH), nn.Linear(WIDTH, 2)

    def forward(self, inputs):
        hidden = self.first(inputs).tanh()
        return self.last((self.base(hidden) + self.up(self.down(hidden))).tanh())


class QuantizedBase(Problem):
    def __init__(self, quantize):
        self.make_model = lambda: Adapted(quantize)

    def result(self):
        return {name: parameter.detach() for name, parameter in self.model.named_parameters() if parameter.requires_grad}


@pytest.mark.parametrize("quantize", [four_bits, eight_bits])
def test_a_script_trains_adapters_on_a_quantized_base(quantize):
    weights, warnings = train_through_churn(QuantizedBase(quantize).script)
    assert_same(weights, QuantizedBase(quantize).plain())
    assert warnings == []


def test_the_model_of_a_run_has_the_values_that_torchao_has_quantized():
    problem = QuantizedBase(eight_bits)
    with LocalJob(problem.script) as job:
        job.finish()
        stored = load_file(job.folder / "model.safetensors")
    problem.plain()
    assert_same(stored["base.weight"], problem.model.base.weight.dequantize())


@pytest.mark.parametrize("quantize", ["four_bits", "eight_bits"])
def test_a_file_trains_adapters_on_a_quantized_base(quantize):
    data = torch.randn(6, 4, generator=torch.Generator().manual_seed(0)), torch.tensor([0, 1] * 3)
    trainer = submit(f"import test_quantized as q\ndef build(): return q.Adapted(q.{quantize})", data)
    trainer.step(Trainer.batch(*data))
    model = trainer.reference()
    functional.cross_entropy(model(data[0]), data[1]).backward()
    close(trainer.gradient(), torch.cat([parameter.grad.flatten() for parameter in model.parameters() if parameter.requires_grad]))
    assert "last.weight" in trainer.exported()


class EightBitState(Problem):
    """Only tensors of 4,096 values or more get a quantized state. One rank takes whole batches, so that no value is rounded otherwise."""

    def __init__(self, optimizer):
        self.make_optimizer = lambda: optimizer(self.model.parameters(), 0.01)

    def make_model(self):
        return nn.Sequential(nn.Linear(4, 64), nn.Tanh(), nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, 2))


@pytest.mark.parametrize("optimizer", [bitsandbytes.optim.AdamW8bit, torchao_optim.AdamW8bit])
def test_an_8_bit_optimizer_keeps_its_state(optimizer):
    weights, warnings = train_through_churn(EightBitState(optimizer).script, ranks=1)
    assert_same(weights, EightBitState(optimizer).plain())
    assert distance(weights, EightBitState(torch.optim.AdamW).plain()) > 1e-3
    assert warnings == []


@pytest.mark.parametrize("library", ["bitsandbytes", "torchao"])
def test_the_8_bit_optimizer_of_a_file_keeps_its_state(library):
    data = torch.randn(8, 4, generator=torch.Generator().manual_seed(0)), torch.tensor([0, 1] * 4)
    code = f"""
    import {library}.optim, test_quantized
    def build(): return test_quantized.EightBitState(None).make_model()
    def optimizer(model, lr): return {library}.optim.AdamW8bit(model.parameters(), lr)
    """
    first, second = submit(code, data), submit(code, data)
    model = first.reference()
    optimizer = first.file.optimizer(model, 0.01)
    for step, trainer in enumerate([first, first, second, second]):
        if step == 2:
            second.continue_from(first)
        trainer.step(Trainer.batch(*data))
        trainer.update(0.01, step=step, epoch=0)
        optimizer.zero_grad()
        functional.cross_entropy(model(data[0]), data[1]).backward()
        optimizer.step()
    assert_same(second.parameters[: second.total], nn.utils.parameters_to_vector(model.parameters()).detach())


def qlora(trainer_class, folder):
    """The usual recipe of transformers and PEFT."""
    quantization = transformers.BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_use_double_quant=True)
    base = LlamaForCausalLM.from_pretrained(folder, quantization_config=quantization, device_map={"": "cpu"})
    torch.manual_seed(0)
    model = peft.get_peft_model(peft.prepare_model_for_kbit_training(base), peft.LoraConfig(r=2, target_modules="all-linear"))
    dataset = [{"input_ids": tokens, "labels": tokens} for tokens in torch.randint(16, (24, 8))]
    return {name: value for name, value in run_trainer(trainer_class, model, dataset).items() if "lora_" in name}


def test_the_trainer_fine_tunes_with_qlora(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    config = transformers.LlamaConfig(vocab_size=16, hidden_size=64, intermediate_size=64, num_hidden_layers=1, num_attention_heads=2)
    LlamaForCausalLM(config).save_pretrained(tmp_path / "base")
    adapters, warnings = train_through_churn(lambda: qlora(gradmesh.hf.Trainer, tmp_path / "base"))
    assert_same(adapters, qlora(transformers.Trainer, tmp_path / "base"))
    assert len(adapters) == 14 and warnings == []
