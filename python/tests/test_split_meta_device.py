"""Compares modules that are built on the meta device with those that are built in the ordinary way."""

import copy
import threading
import unittest
from pathlib import Path

import peft
import torch
import transformers
from file_trainer import FOLDER
from peak_memory import peak_growth
from safetensors.torch import save_file
from torch import nn

from gradmesh_engine.errors import UsageError
from gradmesh_engine.parts.building import build_on_meta
from gradmesh_engine.parts.deferred import replace_data
from gradmesh_engine.parts.recording import MIN_RECORDED_BYTES

transformers.logging.disable_progress_bar()
transformers.logging.set_verbosity_error()
LLAMA = {"vocab_size": 512, "hidden_size": 192, "intermediate_size": 256, "num_hidden_layers": 3, "num_attention_heads": 4}


class Unusual(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.ModuleList(nn.Linear(160, 160) for _ in range(7))
        first, second, third, fourth, fifth, sixth, seventh = (layer.weight for layer in self.layers)
        nn.init.orthogonal_(first)
        nn.init.trunc_normal_(second, std=0.02)
        with torch.no_grad():
            third.div_(third.std().item()).add_(first.T)
            first[3].zero_()
            for row in fourth:
                row.normal_(generator=torch.Generator().manual_seed(int(torch.randint(99, ()))))
        self.layers[4].weight.data = (fifth.data @ second.data).T
        sixth.detach().numpy()[5] = 7
        with torch.inference_mode():
            halved = seventh.to(torch.float16)
        seventh.data.copy_(halved)
        self.copied = copy.deepcopy(self.layers[1]).bfloat16()
        self.tied = nn.Linear(160, 160, bias=False)
        self.tied.weight = second
        self.recurrent = nn.LSTM(160, 160)
        self.scale = nn.Parameter(torch.randn(()))
        self.register_buffer("table", torch.randn(200, 200).tril())
        self.plain = first.detach() * 2


class Building(unittest.TestCase):
    def compare(self, build, recorded=True):
        torch.manual_seed(1)
        expected, state = build(), torch.get_rng_state()
        torch.manual_seed(1)
        model, initial = build_on_meta(build)
        parameters = dict(model.named_parameters(remove_duplicate=False))
        self.assertEqual(list(initial.parameters), [name for name, _ in expected.named_parameters()])
        for name, wanted in expected.named_parameters(remove_duplicate=False):
            self.assertTrue(parameters[name].is_meta and parameters[name].requires_grad == wanted.requires_grad, name)
            torch.testing.assert_close(initial.read(name), wanted.detach(), rtol=0, atol=0, msg=name)
            for rows in [slice(1, 3), slice(len(wanted), len(wanted))] if wanted.ndim > 0 else []:
                self.assertTrue(torch.equal(initial.read(name, rows), wanted[rows]), name)
        torch.testing.assert_close(dict(model.named_buffers()), dict(expected.named_buffers()), rtol=0, atol=0)
        self.assertTrue(torch.equal(torch.get_rng_state(), state))
        if recorded:
            self.assertEqual(initial.held_bytes(), sum(p.nbytes for p in model.parameters() if p.nbytes < MIN_RECORDED_BYTES))
        return model, initial, expected

    def test_unusual_initializations_give_the_same_bits(self):
        model, initial, expected = self.compare(Unusual, recorded=False)
        self.assertTrue(torch.equal(model.plain, expected.plain))
        for name, parameter in initial.parameters.items():
            replace_data(parameter, initial.read(name))
        self.assertIs(model.tied.weight, model.layers[1].weight)
        x = torch.randn(2, 160)
        self.assertTrue(torch.equal(model.recurrent(x)[0], expected.recurrent(x)[0]))

    def test_hugging_face_models_give_the_same_bits(self):
        config = transformers.LlamaConfig(**LLAMA, tie_word_embeddings=True)
        _, _, model = self.compare(lambda: transformers.AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16))
        folder = Path(FOLDER.name, "llama")
        model.save_pretrained(folder, max_shard_size="400KB")
        load = transformers.AutoModelForCausalLM.from_pretrained
        self.compare(lambda: load(folder, dtype=torch.float32))
        self.compare(lambda: load(folder).float())
        self.compare(lambda: peft.get_peft_model(load(folder), peft.LoraConfig(modules_to_save=["lm_head"])))
        self.compare(lambda: transformers.AutoModelForSequenceClassification.from_pretrained(folder, num_labels=200))

        def with_more_tokens():
            model = load(folder)
            model.resize_token_embeddings(600, mean_resizing=False)
            return model

        self.compare(with_more_tokens)

    def test_only_a_few_tensors_are_in_memory_at_once(self):
        layer_bytes, layers = 4 * 2**20, 40

        def read_all(build):
            _, initial = build_on_meta(build)
            for name in initial.parameters:
                initial.read(name)

        def random():
            return nn.Sequential(*(nn.Linear(1024, 1024) for _ in range(layers)))

        path = Path(FOLDER.name, "layers.pt")
        torch.save(random().bfloat16().state_dict(), path)

        def loaded():
            model = random()
            model.load_state_dict(torch.load(path, mmap=True))
            return model

        for build in (random, loaded):
            self.assertLess(peak_growth(lambda build=build: read_all(build)), layer_bytes * layers / 4)

    def test_a_file_of_weights_replaces_the_initial_values(self):
        model, initial = build_on_meta(lambda: nn.Sequential(nn.Linear(4, 3), nn.BatchNorm1d(3)))
        path = Path(FOLDER.name, "some.safetensors")
        weight = torch.arange(12).view(3, 4).bfloat16()
        save_file({"0.weight": weight, "1.running_mean": torch.ones(3)}, path)
        notes = initial.load(model, str(path), "some.safetensors", strict=False)
        self.assertIn("5 of the module's tensors are not in some.safetensors", notes[0])
        torch.testing.assert_close(initial.read("0.weight", slice(1, 3)), weight[1:].float())
        self.assertEqual(model[1].running_mean.tolist(), [1, 1, 1])

    def test_what_cannot_be_recorded_is_refused(self):
        def in_thread():
            layer = nn.Linear(200, 200), nn.Linear(200, 200)
            thread = threading.Thread(target=lambda: layer[0].weight.data.fill_(1))
            thread.start()
            thread.join()
            return layer[0]

        with self.assertRaisesRegex(UsageError, "changed by another thread"):
            build_on_meta(in_thread)
        with self.assertRaisesRegex(UsageError, "'weight' is on the meta device"):
            build_on_meta(lambda: nn.Linear(2, 2, device="meta"))
