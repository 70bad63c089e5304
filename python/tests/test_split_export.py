"""The folder `pretrained` of a split model has the tensors that `save_pretrained` writes."""

import pytest
from safetensors.torch import load_file
from split_replica import on_parts
from torch.testing import assert_close

from gradmesh_engine.parts import export
from gradmesh_engine.script.splits.placement import DeferredMoves
from gradmesh_engine.script.splits.sharded_objects import ShardedObjects

transformers = pytest.importorskip("transformers")

SIZES = {"hidden_size": 8, "intermediate_size": 12, "num_hidden_layers": 2, "num_attention_heads": 2}
TEXT = SIZES | {"vocab_size": 20, "num_key_value_heads": 2}
VISION = SIZES | {"image_size": 8, "patch_size": 4}
MODELS = {
    "ViT": lambda: transformers.ViTForImageClassification(transformers.ViTConfig(**VISION)),
    "Mixtral": lambda: transformers.MixtralForCausalLM(transformers.MixtralConfig(**TEXT, num_local_experts=3)),
    "LLaVA": lambda: transformers.LlavaForConditionalGeneration(
        transformers.LlavaConfig(vision_config=transformers.CLIPVisionConfig(**VISION), text_config=transformers.LlamaConfig(**TEXT))
    ),
    "tied T5": lambda: transformers.T5ForConditionalGeneration(transformers.T5Config(vocab_size=20, d_model=8, d_ff=8, num_layers=1)),
}


def tensors_in(folder):
    return {name: tensor for path in folder.glob("*.safetensors") for name, tensor in load_file(path).items()}


@pytest.mark.parametrize("is_loaded", [False, True], ids=["built", "loaded"])
@pytest.mark.parametrize("build", MODELS.values(), ids=MODELS)
def test_the_folder_has_the_tensors_of_save_pretrained(build, is_loaded, tmp_path, monkeypatch):
    monkeypatch.setattr(export, "SHARD_BYTES", 2000)
    model = build()
    if is_loaded:
        model.save_pretrained(tmp_path / "source")
        model = type(model).from_pretrained(tmp_path / "source")
    tensors = model.state_dict()
    export.Exporter(model, []).write(str(tmp_path / "model.safetensors"), {}, lambda name: [tensors[name]])

    model.save_pretrained(tmp_path / "plain")
    assert_close(tensors_in(tmp_path / "pretrained"), tensors_in(tmp_path / "plain"), rtol=0, atol=0)
    assert_close(type(model).from_pretrained(tmp_path / "pretrained").state_dict(), tensors, rtol=0, atol=0)


def test_a_sharded_script_that_calls_save_pretrained_writes_them_too(tmp_path):
    model = MODELS["ViT"]()

    def part(peers):
        sharded = ShardedObjects(model, [model], [], [], peers, DeferredMoves(), peers.folder)
        sharded.driver.join(peers.join_request)
        sharded.save_result(str(tmp_path / "model.safetensors"), {})
        model.save_pretrained(tmp_path / f"own-{peers.index}")

    on_parts(2, part)
    model.save_pretrained(tmp_path / "plain")
    for folder in ("pretrained", "own-0"):
        assert_close(tensors_in(tmp_path / folder), tensors_in(tmp_path / "plain"), rtol=0, atol=0)
