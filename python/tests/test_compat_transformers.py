# also runs in: newest_libraries
"""Each private name of transformers and PEFT that the engine uses still means what the engine takes it for."""

import importlib.util
import os
import re
import sys
import threading

import pytest
import torch
from safetensors.torch import load_file

from gradmesh_engine.compat import transformers as compat

transformers = pytest.importorskip("transformers")

SIZES = {"hidden_size": 8, "intermediate_size": 12, "num_hidden_layers": 1, "num_attention_heads": 2}


def llama(**settings):
    return transformers.LlamaForCausalLM(transformers.LlamaConfig(**SIZES, vocab_size=20, **settings))


def saved_names(model, folder):
    model.save_pretrained(folder)
    return set(load_file(folder / "model.safetensors"))


def test_loading_in_one_thread_starts_no_thread_and_ends(tmp_path, monkeypatch):
    llama().save_pretrained(tmp_path)
    environment, started = dict(os.environ), []
    start = threading.Thread.start
    monkeypatch.setattr(threading.Thread, "start", lambda thread: (started.append(thread.name), start(thread)))
    with compat.loading_in_one_thread():
        transformers.LlamaForCausalLM.from_pretrained(tmp_path)
    assert not [name for name in started if name.startswith("ThreadPoolExecutor")]
    assert dict(os.environ) == environment


def test_has_added_adapter():
    peft = pytest.importorskip("peft")
    model = llama()
    assert not compat.has_added_adapter(model)
    model.add_adapter(peft.LoraConfig())
    assert compat.has_added_adapter(model)


def test_tie_patterns_match_what_save_pretrained_leaves_out(tmp_path):
    model = llama(tie_word_embeddings=True)
    matched = {name for name in model.state_dict() if any(re.search(pattern, name) for pattern in compat.tie_patterns(model))}
    assert matched == model.state_dict().keys() - saved_names(model, tmp_path) == {"lm_head.weight"}


def test_unsaved_names_are_what_save_pretrained_leaves_out(tmp_path):
    model = llama()
    assert compat.unsaved_names(model) == set()
    model._keys_to_ignore_on_save = ["model.norm.weight"]
    assert compat.unsaved_names(model) == model.state_dict().keys() - saved_names(model, tmp_path) == {"model.norm.weight"}


def test_save_custom_code_copies_the_source_of_a_registered_class(tmp_path, monkeypatch):
    source = tmp_path / "own_model.py"
    source.write_text("import transformers\nclass Own(transformers.LlamaModel): pass\n")
    spec = importlib.util.spec_from_file_location("own_model", source)
    module = importlib.util.module_from_spec(spec)
    monkeypatch.setitem(sys.modules, "own_model", module)
    spec.loader.exec_module(module)
    model, folder = module.Own(llama().config), tmp_path / "saved"
    folder.mkdir()
    compat.save_custom_code(model, str(folder))
    assert os.listdir(folder) == []
    module.Own.register_for_auto_class("AutoModel")
    compat.save_custom_code(model, str(folder))
    assert os.listdir(folder) == ["own_model.py"]
    assert model.config.auto_map == {"AutoModel": "own_model.Own"}


def test_in_published_format_gives_the_saved_names_and_keeps_renamed_tensors(tmp_path):
    model = transformers.ViTModel(transformers.ViTConfig(**SIZES, image_size=8, patch_size=4))
    tensors = {name: torch.empty_like(tensor, device="meta") for name, tensor in model.state_dict().items()}
    published = compat.in_published_format(model, tensors)
    assert published.keys() == saved_names(model, tmp_path)
    assert set(published.values()) == set(tensors.values())
