# also runs in: unchanged
"""What a framework logs for a cut batch is what it logs in one process, or else the job names it."""

import pytest
from generated.runner import Schedule, compare
from local_job import LocalJob
from unchanged.case import IGNORED, Case

pytest.importorskip("transformers.trainer")
pytest.importorskip("pytorch_lightning")

# Short texts have other tags than long ones, so each wrong weight shows.
TAGGER = """
import pytorch_lightning as lightning, torchmetrics
logs = []
def collate(rows):
    tokens = pad(rows)["input_ids"]
    tags = torch.where((tokens > 0).sum(1, keepdim=True) > 30, tokens % 3, 2).masked_fill(tokens == 0, -100)
    return {{"tokens": tokens, "tags": tags, "rare": (tokens == 1).float()}}
class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = Encoder().layers
        self.mean, self.sum = torchmetrics.MeanMetric(), torchmetrics.SumMetric()
    def training_step(self, batch):
        scores, tags = self.layers(batch["tokens"]), batch["tags"]
        loss = cross_entropy(scores.transpose(1, 2), tags)
        hits, used = (scores.argmax(2) == tags).float(), tags != -100
        {}
        return loss
    def on_train_batch_end(self, *_):
        logs.append({{name: value.item() for name, value in self.trainer.callback_metrics.items()}})
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.01)
trainer = lightning.Trainer(accelerator="cpu", max_epochs=2, logger=False, enable_checkpointing=False, enable_model_summary=False)
trainer.fit(Module(), DataLoader(samples, 16, collate_fn=collate))
torch.save([logs, dict(trainer.callback_metrics)], "logs.pt")
"""
VALUES = """self.log_dict({"number": loss.item(), "accuracy": hits[used].mean(), "perplexity": loss.exp(), "root": loss.sqrt()})
        self.log_dict({"by sample": scores[:, 0].mean(), "rare": (scores[..., 0] * batch["rare"]).sum() / batch["rare"].sum()})
        self.log_dict({"tokens": used.sum().float(), "longest": float(tags.shape[1]), "lowest": scores[:, 0, 0].min(), "rate": 0.1})
        self.log("epoch", loss.detach(), on_epoch=True, batch_size=16)
        self.log("highest", loss.detach(), on_epoch=True, reduce_fx="max")
        self.mean(hits[used].mean())
        self.sum(loss.detach())
        self.log_dict({"mean": self.mean, "sum": self.sum}, on_epoch=True)"""
PAIRS = """
import random, datasets, tokenizers, transformers, trl
random.seed(0)
words = tokenizers.Tokenizer(tokenizers.models.WordLevel({{f"w{{i}}": i for i in range(16)}}, "w0"))
words.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=words, eos_token="w2", pad_token="w1")
texts = lambda most: ["".join(f"w{{random.randrange(3, 16)}} " for _ in range(random.randint(1, most))) for _ in range(32)]
data = datasets.Dataset.from_dict({{"prompt": texts(3), "chosen": texts(9), "rejected": texts(9)}})
sizes = dict(vocab_size=16, hidden_size=8, intermediate_size=8, num_hidden_layers=1, num_attention_heads=2, initializer_range=0.3)
config = transformers.LlamaConfig(**sizes, num_labels=1, pad_token_id=1, eos_token_id=2)
settings = dict(output_dir="out", num_train_epochs=2, logging_steps=1, optim="sgd", learning_rate=0.1, use_cpu=True, bf16=False)
settings |= dict(save_strategy="no", report_to="none", gradient_checkpointing=False, disable_tqdm=True)
trainer = trl.{}, train_dataset=data, processing_class=tokenizer)
trainer.train()
trainer.save_state()
"""
TRAINERS = {
    "rewards": "RewardTrainer(transformers.LlamaForSequenceClassification(config), args=trl.RewardConfig(**settings)",
    "DPO": "DPOTrainer(*(transformers.LlamaForCausalLM(config) for _ in range(2)), args=trl.DPOConfig(**settings)",
}
COUNTING = """
import gradmesh, torch
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
class Meter:
    sum = 0
    def add(self, value):
        self.sum += value
def average(value):
    return job.mean(value)
job = gradmesh.attach(model, optimizer)
for epoch in job.epochs(2):
    total, losses, meter = 0.0, [], Meter()
    for step in job.steps(torch.utils.data.DataLoader(torch.randn(16, 4, generator=torch.Generator().manual_seed(0)), 8)):
        for x in step:
            loss = model(x).square().mean()
            loss.backward()
            {}
        optimizer.step()
        optimizer.zero_grad()
    {}
"""


@pytest.mark.parametrize("schedule", [Schedule(), Schedule(2, ((2, "join"), (3, "kill"), (7, "resume")))], ids=["steady", "changes"])
def test_lightning_logs_means_sums_and_extremes_of_the_whole_batch(schedule):
    # A step in which a trainer is killed is computed again, so its logs are complete too.
    Case("padding", TAGGER.format(VALUES), schedule=schedule).check()


def test_a_value_that_does_not_combine_is_named():
    Case(
        "padding", TAGGER.format("self.log('spread', scores[:, 0].std())"), "refused", "value 'spread' is no mean", schedule=Schedule()
    ).check()


@pytest.mark.parametrize(
    "call",
    ["self.log('late', used.sum().float() * (self.global_step == 5))", "self.global_step == 5 and self.log('late', used.sum().float())"],
)
def test_a_count_that_the_trials_have_not_seen_is_named(call):
    Case("padding", TAGGER.format(call), "refused", "value 'late' looks like a count", schedule=Schedule()).check()


@pytest.mark.parametrize("trainer", TRAINERS.values(), ids=TRAINERS)
def test_the_logs_and_the_operations_of_a_trainer_with_pairs_are_those_of_one_process(trainer):
    # Each forked process would otherwise import them.
    assert pytest.importorskip("trl").RewardTrainer and pytest.importorskip("trl").DPOTrainer
    script = Case("padding", PAIRS.format(trainer)).script()
    outcome = compare(script, script, Schedule(3), [], IGNORED, adapts=True)
    assert outcome.kind == "right", outcome


def warnings_of(inside, after, trainers=2, **settings):
    with LocalJob(COUNTING.format(inside, after), trainers, **settings) as job:
        job.finish()
    return job.warnings


def test_a_counter_that_local_steps_keep_apart_is_named_with_its_remedy():
    (warning,) = warnings_of("total += loss.item() * len(x)", "print(total / 16)", hasLocalSteps=True)
    assert "counts in 'total'" in warning and "step.loss" in warning and "job.mean()" in warning


@pytest.mark.parametrize(
    ("inside", "after"),
    [
        ("total += loss.item() * len(x)", "pass"),
        ("total += loss.item() * len(x)", "mean = total / 8; print(average(mean))"),
        ("total += job.mean(loss.item())", "print(total)"),
        ("total += 1", "print(total)"),
    ],
    ids=["never read", "averaged afterwards", "averaged at once", "counts passes"],
)
def test_a_counter_that_is_right_gets_no_warning(inside, after):
    assert warnings_of(inside, after) == []
