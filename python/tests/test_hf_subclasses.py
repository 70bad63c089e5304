"""The Trainers of TRL and of sentence-transformers give their stock results with the mixin."""

import functools
import math

import pytest
import torch
from local_job import LocalJob, ScriptError, train, train_through_churn
from problems import assert_same, distance

datasets = pytest.importorskip("datasets")
trl = pytest.importorskip("trl")
sentence_transformers = pytest.importorskip("sentence_transformers")

import tokenizers  # noqa: E402
from sentence_transformers.sentence_transformer import losses, modules  # noqa: E402

# These classes are imported on first use, which would happen again in every forked process.
from transformers import BertConfig, BertModel, GPT2Config, GPT2LMHeadModel, PreTrainedTokenizerFast  # noqa: E402
from trl import DistillationConfig, DistillationTrainer, GRPOConfig, GRPOTrainer, RLOOConfig, RLOOTrainer  # noqa: E402

import gradmesh.hf  # noqa: E402

QUIET = {"use_cpu": True, "bf16": False, "save_strategy": "no", "disable_tqdm": True, "report_to": "none", "optim": "sgd"}


@pytest.fixture(autouse=True)
def in_temporary_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HF_HUB_DISABLE_TELEMETRY", "1")
    monkeypatch.setenv("TOKENIZERS_PARALLELISM", "false")


def adapted(trainer_class):
    return type("Trainer", (gradmesh.hf.TrainerMixin, trainer_class), {})


def tokenizer():
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel({f"w{i}": i for i in range(16)}, "w0"))
    words.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    return PreTrainedTokenizerFast(tokenizer_object=words, eos_token="w0", pad_token="w1")


class Scripted(GPT2LMHeadModel):
    """Its completions follow from the prompt and the place in the group, so they differ if a group is cut. They have unequal lengths."""

    def generate(self, input_ids, **_):
        places, prompts = torch.arange(len(input_ids))[:, None] % 4, input_ids.sum(1, keepdim=True)
        tokens = 2 + (prompts + places * torch.arange(1, 6)) % 5
        return torch.cat([input_ids, tokens.masked_fill(torch.arange(5) > (prompts + places) % 5, 0)], 1)


def reinforce(trainer_class, model_class=Scripted, **options):
    torch.manual_seed(0)
    sizes = {"vocab_size": 16, "n_positions": 8, "n_embd": 8, "n_layer": 1, "n_head": 2, "bos_token_id": 0, "eos_token_id": 0}
    model = model_class(GPT2Config(**sizes, resid_pdrop=0, embd_pdrop=0, attn_pdrop=0))
    settings = {"num_generations": 4, "max_completion_length": 5, "per_device_train_batch_size": 6, "gradient_accumulation_steps": 2}
    arguments = GRPOConfig("unused", max_steps=8, learning_rate=0.3, gradient_checkpointing=False, **QUIET, **settings | options)
    trainer_class(
        model=model,
        args=arguments,
        train_dataset=datasets.Dataset.from_dict({"prompt": [f"w{2 + i % 8} w{2 + i // 8}" for i in range(13)]}),
        processing_class=tokenizer(),
        reward_funcs=lambda completions, **_: [float(text.split().count("w3")) for text in completions],
    ).train()
    return model.state_dict()


def test_grpo_keeps_its_groups_whole():
    expected = reinforce(GRPOTrainer)
    assert distance(expected, reinforce(GRPOTrainer, loss_type="grpo")) > 1e-3
    with LocalJob(lambda: reinforce(adapted(GRPOTrainer)), 2) as job:
        job.run(2).join()
        job.run(3).kill()
        assert job.run(1).have_equal_states()
        assert_same(job.finish(), expected)
        assert job.warnings == []


def test_grpo_takes_turns_if_it_normalizes_the_rewards_of_a_whole_step():
    expected = reinforce(GRPOTrainer, scale_rewards="batch")
    assert distance(expected, reinforce(GRPOTrainer)) > 1e-3
    assert_same(train(lambda: reinforce(adapted(GRPOTrainer), scale_rewards="batch"), 2)[0], expected)


def test_grpo_with_several_ranks_stops_if_it_normalizes_whole_steps_and_its_advice_is_right():
    script = functools.partial(reinforce, adapted(GRPOTrainer), scale_rewards="batch")
    with pytest.raises(ScriptError, match=r"normalized over each rank's batch.*; pass --ranks 1;"):
        train(script, 2, ranks=2)
    assert_same(train(script, 2, ranks=1)[0], reinforce(GRPOTrainer, scale_rewards="batch"))


def test_grpo_trains_on_the_same_completions_for_several_iterations():
    options = {"num_iterations": 2, "loss_type": "grpo", "epsilon": 0.01}
    assert_same(train(lambda: reinforce(adapted(GRPOTrainer), **options), 2)[0], reinforce(GRPOTrainer, **options))


def test_grpo_with_ranks_samples_the_same_completions_on_any_number_of_trainers():
    script = functools.partial(reinforce, adapted(GRPOTrainer), GPT2LMHeadModel)
    assert_same(train(script, 2, ranks=2)[0], train(script, 1, ranks=2)[0])


def some_lengths(prompts, completions, log_extra, **_):
    """It applies to only some prompts."""
    log_extra("letters", list(map(len, completions)))
    return [len(text) if prompt < "w6" else None for prompt, text in zip(prompts, completions, strict=True)]


def logs_of(trainer_class, config_class, **options):
    """Returns the weights, the history of the logs, and the last table of completions."""
    torch.manual_seed(0)
    sizes = {"vocab_size": 16, "n_positions": 8, "n_embd": 8, "n_layer": 1, "n_head": 2, "bos_token_id": 0, "eos_token_id": 0}
    config = GPT2Config(**sizes, resid_pdrop=0, embd_pdrop=0, attn_pdrop=0, initializer_range=0.5)
    settings = {"max_completion_length": 5, "per_device_train_batch_size": 12, "logging_steps": 3, "max_steps": 9, "learning_rate": 0.03}
    if config_class is DistillationConfig:
        model, given = Unsampled(config), {"teacher_model": GPT2LMHeadModel(config)}
    else:
        model, given = Scripted(config), {"reward_funcs": [lambda completions, **_: [t.count("w3") for t in completions], some_lengths]}
        settings |= {"num_generations": 4, "beta": 0.0}
    trainer = trainer_class(
        model=model,
        args=config_class("unused", gradient_checkpointing=False, **QUIET, **settings | options),
        train_dataset=datasets.Dataset.from_dict({"prompt": [f"w{2 + i % 8} w{2 + i // 8}" for i in range(13)]}),
        processing_class=tokenizer(),
        **given,
    )
    trainer.train()
    history = [{name: value for name, value in row.items() if name != "step_time"} for row in trainer.state.log_history[:-1]]
    table = [list(trainer._logs["completion"]), list(trainer._logs.get("extra", {}).get("letters", []))]
    return model.state_dict(), history, table


class Unsampled(Scripted):
    def generate(self, input_ids, **_):
        return torch.cat([Scripted.generate(self, row[None]) for row in input_ids])


@pytest.mark.parametrize(
    ("trainer_class", "config_class", "options"),
    [
        (GRPOTrainer, GRPOConfig, {"log_completions": True}),
        (RLOOTrainer, RLOOConfig, {"num_iterations": 2}),
        (DistillationTrainer, DistillationConfig, {"per_device_train_batch_size": 3, "gradient_accumulation_steps": 2}),
    ],
)
def test_the_logs_of_a_trainer_that_generates_cover_the_whole_step(trainer_class, config_class, options):
    weights, history, table = logs_of(trainer_class, config_class, **options)
    # Later iterations keep their completions only while the group stays the same.
    run = train if "num_iterations" in options else train_through_churn
    (own_weights, own_history, own_table), warnings = run(lambda: logs_of(adapted(trainer_class), config_class, **options), 2)
    assert_same(own_weights, weights)
    assert warnings == [] and len(own_history) == len(history) == 3
    for own, expected in zip(own_history, history, strict=True):
        if "gradient_accumulation_steps" in options:
            # The stock value is a mean over the slices, into which TRL sorts the completions by their lengths.
            assert math.isfinite(own.pop("entropy") - expected.pop("entropy"))
        assert own == pytest.approx(expected, rel=1e-4, abs=1e-6)
    assert own_table == table or "log_completions" not in options


TEXTS = [f"w{2 + i % 8} w{2 + i * 5 % 7} w{2 + i // 4}" for i in range(30)]


def embed(trainer_class, folder, has_classifier):
    torch.manual_seed(0)
    sizes = {"vocab_size": 16, "hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 8}
    if not folder.exists():
        BertModel(BertConfig(**sizes, hidden_dropout_prob=0, attention_probs_dropout_prob=0)).save_pretrained(folder)
        tokenizer().save_pretrained(folder)
    torch.manual_seed(0)
    layers = [modules.Transformer(str(folder)), modules.Pooling(8, "max"), modules.Dense(8, 4)]
    model = sentence_transformers.SentenceTransformer(modules=layers, device="cpu")
    columns = {"anchor": TEXTS, "positive": [text.replace("w2", "w3") + " w4" for text in TEXTS]}
    if has_classifier:
        columns["label"] = [i % 2 for i in range(30)]
    loss = losses.SoftmaxLoss(model, 4, 2) if has_classifier else losses.MultipleNegativesRankingLoss(model)
    # At a rate of 0.3, rounding alone moves the stock result by 2e-4, because the ranking loss multiplies its scores by 20.
    settings = {"per_device_train_batch_size": 5, "gradient_accumulation_steps": 2, "learning_rate": 0.03, "num_train_epochs": 2}
    arguments = sentence_transformers.SentenceTransformerTrainingArguments("unused", **settings, **QUIET)
    trainer_class(model=model, args=arguments, train_dataset=datasets.Dataset.from_dict(columns), loss=loss).train()
    return model.encode(TEXTS, convert_to_tensor=True)


@pytest.mark.parametrize(("has_classifier", "settings"), [(False, {"ranks": 1}), (True, {})])
def test_a_sentence_model_ends_like_the_stock_one_and_loads_with_its_pooling(tmp_path, has_classifier, settings):
    stock = sentence_transformers.SentenceTransformerTrainer
    expected = embed(stock, tmp_path / "base", has_classifier)
    # A step has two batches, so three trainers divide them unless the job has ranks.
    with LocalJob(lambda: embed(adapted(stock), tmp_path / "base", has_classifier), 3, **settings) as job:
        job.run(4).kill()
        assert_same(job.finish(), expected)
        loaded = sentence_transformers.SentenceTransformer(str(job.folder / "pretrained"), device="cpu")
    assert_same(loaded.encode(TEXTS, convert_to_tensor=True), expected)


def test_in_batch_negatives_that_are_divided_get_a_warning(tmp_path):
    with LocalJob(lambda: embed(adapted(sentence_transformers.SentenceTransformerTrainer), tmp_path / "base", False)) as job:
        job.run(1).join()
        job.join()
        (warning,) = job.run(1).warnings
    assert "--ranks" in warning
