"""Compares the check and the inference of a module whose parameters are streamed with those of the whole module."""

import os
import sys
import tempfile
import textwrap
import unittest
import uuid
from pathlib import Path
from unittest.mock import patch

import torch
from file_trainer import FOLDER, HEADER, Trainer, samples
from peak_memory import peak_growth

from gradmesh_engine.errors import UsageError
from gradmesh_engine.model.state_dict import save_weights
from gradmesh_engine.model_file import split_checking
from gradmesh_engine.model_file.session import Session
from gradmesh_engine.parts import building

SPLIT = {"split": {"split": "shard", "count": 2}}
LLAMA = """
import transformers
def build():
    sizes = dict(vocab_size=300, hidden_size=64, intermediate_size=96, num_hidden_layers=6, num_attention_heads=4)
    return transformers.LlamaForCausalLM(transformers.LlamaConfig(**sizes, tie_word_embeddings=True))
def train_dataset():
    tokens = torch.randint(300, (8, 12), generator=torch.Generator().manual_seed(0))
    return [{"input_ids": row, "labels": row} for row in tokens]
def optimizer(model, lr):
    deep = list(model.model.layers[5].parameters())
    rest = [p for p in model.parameters() if all(p is not other for other in deep)]
    return torch.optim.AdamW([{"params": rest}, {"params": deep, "lr": 2 * lr}], lr)
"""
# It has 160 MiB of parameters.
DEEP = """
calls = []
class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(1024, 1024)
    def forward(self, x):
        calls.append(self)
        return x + self.layer(x).tanh()
def build(): return nn.Sequential(nn.Linear(4, 1024), *(Block() for _ in range(40)), nn.Linear(1024, 3))
"""
MIXED = """
class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.attention, self.recurrent = nn.Linear(4, 8), nn.MultiheadAttention(8, 2), nn.GRU(8, 8)
        self.norm, self.table = nn.BatchNorm1d(8), nn.Embedding(3, 8).bfloat16()
    def forward(self, x):
        x = self.norm(self.first(x.to(self.first.weight.dtype)))[None]
        return F.linear(self.recurrent(self.attention(x, x, x)[0])[0][0], self.table.weight.float())
def build(): return Net()
"""


def opened(code, **settings):
    """Returns a session, its reply to `open`, and the model's file."""
    source, name = tempfile.mkdtemp(dir=FOLDER.name), f"net_{uuid.uuid4().hex}"
    Path(source, f"{name}.py").write_text(HEADER + textwrap.dedent(code))
    defaults = dict(source=source, file=f"{name}.py", builder="build", seed=1, threads=1, lr=0.1, buckets=1, optimizer={"name": "sgd"})
    defaults |= dict(deviceRule=True, ownData=False, volatile=False, inputs=["data"], mayBeTokens=False)
    session = Session(None)
    return session, session.handle({"type": "open", **defaults | settings})[0], sys.modules[name]


def checked(code, **settings):
    plan = {"epochs": 2, "stepSamples": 4, "count": 6, "batch": Trainer.batch(*samples(0))}
    return opened(code, mode="check", plan=plan, **settings)[1:]


class Checking(unittest.TestCase):
    def test_the_findings_and_the_layout_are_those_of_the_whole_module(self):
        own = {"ownData": True, "inputs": []}
        whole, _ = checked(LLAMA, **own)
        sizes = []
        for held_bytes in (2**10, 2**26):
            with patch.object(split_checking, "MAX_TRIAL_BYTES", held_bytes):
                split, _ = checked(LLAMA, **own, **SPLIT)
            for key in ("findings", "parameters", "statistics", "optimizerSize", "optimizerTensors", "optimizerRate", "data"):
                self.assertEqual(split[key], whole[key], key)
            sizes.append(split["sizes"])
        skipping, computing = sizes
        self.assertEqual((skipping["blocks"], skipping["outside"]["trained"]), (6, 301 * 64))
        self.assertAlmostEqual(skipping["sampleBytes"] / computing["sampleBytes"], 1, delta=0.02)
        self.assertLess(checked(LLAMA, **own, **SPLIT, recompute=True)[0]["sizes"]["sampleBytes"], computing["sampleBytes"] / 4)

    def test_a_deep_module_is_neither_held_nor_computed_whole(self):
        results = []
        with patch.object(split_checking, "MAX_TRIAL_BYTES", 2**20):
            # The first check imports modules.
            checked(DEEP.replace("range(40)", "range(2)"), **SPLIT)
            self.assertLess(peak_growth(lambda: results.extend(checked(DEEP, **SPLIT))), 20 * 2**20)
        description, file = results
        self.assertEqual(len(set(file.calls)), 1)
        self.assertEqual(description["sizes"]["block"], {"trained": 1025 * 1024, "trainedBytes": 4 * 1025 * 1024, "frozenBytes": 0})
        # Each block saves its input and the result of tanh.
        self.assertEqual(description["sizes"]["sampleBytes"] // 4096, 2 * 40 + 1)

    def test_all_kinds_of_layers_can_be_streamed(self):
        with patch.object(split_checking, "MAX_TRIAL_BYTES", 0):
            self.assertNotIn("failed on a small batch", "".join(checked(MIXED, **SPLIT)[0]["notes"]))

    def test_the_stages_of_a_pipeline_are_measured(self):
        with patch.object(split_checking, "MAX_TRIAL_BYTES", 2**10):
            sizes = checked(LLAMA, ownData=True, inputs=[], split={"split": "pipeline", "count": 3})[0]["sizes"]
        # The first and the last stage both have the embedding.
        self.assertEqual(sum(stage["trained"] for stage in sizes["stages"]), sizes["whole"]["trained"] + 300 * 64)

    def test_a_module_that_changes_a_parameter_is_refused(self):
        code = """
        class Net(nn.Linear):
            def forward(self, x):
                self.weight.data.mul_(0.5)
                return super().forward(x)
        def build(): return Net(4, 3)
        """
        for held_bytes in (0, 2**26):
            with patch.object(split_checking, "MAX_TRIAL_BYTES", held_bytes), self.assertRaisesRegex(UsageError, "changes its .*'weight'"):
                checked(code, **SPLIT, freeze=["weight"])

    def test_a_module_that_was_built_before_its_function_gets_a_warning(self):
        with patch.object(building, "MAX_HELD_BYTES", 2**20):
            description, _ = checked("model = nn.Sequential(nn.Linear(4, 10**5), nn.Linear(10**5, 3))\ndef build(): return model", **SPLIT)
        self.assertIn("each trainer holds 3 MB of parameters while it builds the module", "".join(description["notes"]))


class Inference(unittest.TestCase):
    def scores(self, code, path, **settings):
        session, _, _ = opened(code, mode="infer", weights={"path": path, "label": "weights", "strict": True}, **settings)
        return session.handle({"type": "predict", "measure": True, "batch": Trainer.batch(*samples(1))})[1]

    def saved(self, code):
        namespace, path = {}, os.path.join(FOLDER.name, f"{uuid.uuid4().hex}.safetensors")
        exec(HEADER + code, namespace)
        torch.manual_seed(5)
        save_weights(namespace["build"](), path, {})
        return path

    def test_the_scores_are_those_of_the_whole_module(self):
        path = self.saved(MIXED)
        expected = self.scores(MIXED, path)
        for settings in ({"parts": 1000}, {"parts": 2}, {"parts": "auto", "freeBytes": 200}):
            self.assertEqual(self.scores(MIXED, path, split=True, **settings), expected)

    def test_a_device_keeps_its_share_of_the_weights(self):
        path, scores = self.saved(DEEP), []
        self.assertLess(peak_growth(lambda: scores.append(self.scores(DEEP, path, split=True, parts=8))), 40 * 2**20)
        self.assertEqual(scores, [self.scores(DEEP, path)])
