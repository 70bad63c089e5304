"""Trains a small model with one of the frameworks, as its users do. With --stock it runs without gradmesh, as the reference.

It ends by writing values.json, which has the final weights and those of each checkpoint that is left.
"""

import argparse
import json
import os
import time
from pathlib import Path

import torch
from safetensors.torch import load_file
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset

parser = argparse.ArgumentParser()
parser.add_argument("framework")
parser.add_argument("--stock", action="store_true")
parser.add_argument("--pause-while", help="the main trainer waits in one of the last steps while this file exists")
args = parser.parse_args()

os.environ.update(HF_HUB_OFFLINE="1", HF_HUB_DISABLE_TELEMETRY="1")
torch.manual_seed(0)
inputs = torch.randn(37, 4)
labels = (inputs[:, 0] > 0.5).long()
# The validation's labels are shifted, so its loss is lowest after a few epochs.
shifted = (inputs[:, 0] > -0.1).long()
layers = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 2))
QUIET = {"use_cpu": True, "bf16": False, "disable_tqdm": True, "report_to": "none", "optim": "sgd", "learning_rate": 0.3}


def pause(is_due, is_main):
    if is_due and is_main and args.pause_while and os.path.exists(args.pause_while):
        print("the main trainer pauses", flush=True)
        while os.path.exists(args.pause_while):
            time.sleep(0.05)


def pausing(trainer_class, is_due):
    """Returns a subclass of one of Hugging Face's Trainers."""
    import gradmesh.hf

    class Trainer(*([] if args.stock else [gradmesh.hf.TrainerMixin]), trainer_class):
        def _prepare_inputs(self, inputs):
            pause(self.model.training and is_due(self.state), self.is_world_process_zero())
            return super()._prepare_inputs(inputs)

    return Trainer


def hugging_face():
    import transformers

    class Classifier(nn.Module):
        def __init__(self):
            super().__init__()
            self.layers = layers

        def forward(self, inputs, labels):
            return {"loss": functional.cross_entropy(self.layers(inputs), labels)}

    settings = {"eval_strategy": "epoch", "save_strategy": "epoch", "load_best_model_at_end": True, "save_total_limit": 2}
    trainer = pausing(transformers.Trainer, lambda state: state.global_step == (state.best_global_step or -99) + 7)(
        Classifier(),
        transformers.TrainingArguments("out", num_train_epochs=20, **settings, **QUIET),
        train_dataset=[{"inputs": x, "labels": y} for x, y in zip(inputs, labels, strict=True)],
        eval_dataset=[{"inputs": x, "labels": y} for x, y in zip(inputs, shifted, strict=True)],
        callbacks=[transformers.EarlyStoppingCallback(2)],
    )
    trainer.train()
    return layers, trainer.state.global_step, trainer.state.best_metric


def lightning():
    import pytorch_lightning as pl

    import gradmesh.lightning

    stopping = pl.callbacks.EarlyStopping("error", patience=2)

    class Classifier(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.layers = layers

        def training_step(self, batch, index):
            pause(stopping.wait_count == 1 and index >= 2, self.trainer.is_global_zero)
            loss = functional.cross_entropy(self.layers(batch[0]), batch[1])
            self.log("loss", loss, on_epoch=True)
            return loss

        def validation_step(self, batch, _index):
            self.log("error", functional.cross_entropy(self.layers(batch[0]), batch[1]))

        test_step = validation_step

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.4, momentum=0.5)

    trainer = pl.Trainer(
        strategy="auto" if args.stock else gradmesh.lightning.Strategy(),
        max_epochs=20,
        accumulate_grad_batches=2,
        callbacks=[pl.callbacks.ModelCheckpoint(monitor="error", save_last=True), stopping],
        logger=pl.loggers.CSVLogger("out"),
        log_every_n_steps=1,
    )
    validation = DataLoader(TensorDataset(inputs, shifted), 8)
    trainer.fit(Classifier(), DataLoader(TensorDataset(inputs, labels), 8), validation)
    rows = len(Path(trainer.logger.log_dir, "metrics.csv").read_text().splitlines())
    return layers, trainer.global_step, rows, trainer.test(dataloaders=validation, ckpt_path="best")[0]["error"]


def accelerate():
    import accelerate

    import gradmesh.accelerate

    accelerator = (accelerate if args.stock else gradmesh.accelerate).Accelerator(gradient_accumulation_steps=2)
    loader = DataLoader(TensorDataset(inputs, labels), 8, shuffle=True, generator=torch.Generator().manual_seed(0))
    model, optimizer, loader = accelerator.prepare(layers, torch.optim.SGD(layers.parameters(), 0.3, momentum=0.5), loader)
    for epoch in range(4) if args.stock else accelerator.epochs(4):
        for step in loader if args.stock else accelerator.steps(loader):
            with accelerator.accumulate(model):
                for x, y in [step] if args.stock else step:
                    pause(epoch == 2, accelerator.is_main_process)
                    accelerator.backward(functional.cross_entropy(model(x), y))
                optimizer.step()
                optimizer.zero_grad()
        accelerator.save_state(f"out/epoch-{epoch}")
    accelerator.load_state("out/epoch-1")
    return (model,)


def tokenizer():
    import tokenizers
    import transformers

    words = tokenizers.Tokenizer(tokenizers.models.WordLevel({f"w{i}": i for i in range(10)}, "w0"))
    words.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    return transformers.PreTrainedTokenizerFast(tokenizer_object=words, eos_token="w0", pad_token="w1")


TEXTS = [f"w{2 + i % 8} w{2 + i // 8}" for i in range(30)]


def grpo():
    import datasets
    import transformers
    import trl

    sizes = {"vocab_size": 10, "n_positions": 8, "n_embd": 8, "n_layer": 1, "n_head": 2, "bos_token_id": 0, "eos_token_id": 0}
    model = transformers.GPT2LMHeadModel(transformers.GPT2Config(**sizes, resid_pdrop=0, embd_pdrop=0, attn_pdrop=0))

    def generate(input_ids, **_):
        """Sampling would differ from the stock trainer's. These completions follow from the prompt and the place in its group."""
        places = torch.arange(len(input_ids))[:, None] % 4
        return torch.cat([input_ids, 2 + (input_ids.sum(1, keepdim=True) + places * torch.arange(1, 6)) % 5], 1)

    model.generate = generate
    settings = {"num_generations": 4, "per_device_train_batch_size": 12, "max_completion_length": 5, "gradient_checkpointing": False}
    pausing(trl.GRPOTrainer, lambda state: state.global_step == 6)(
        model=model,
        args=trl.GRPOConfig("out", max_steps=8, save_steps=4, **settings, **QUIET),
        train_dataset=datasets.Dataset.from_dict({"prompt": TEXTS}),
        processing_class=tokenizer(),
        reward_funcs=lambda completions, **_: [float(text.split().count("w3")) for text in completions],
    ).train()
    return (model,)


def sentences():
    import tempfile

    import datasets
    import sentence_transformers as library
    import transformers
    from sentence_transformers.sentence_transformer import losses, modules

    sizes = {"vocab_size": 10, "hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 8}
    with tempfile.TemporaryDirectory() as folder:
        config = transformers.BertConfig(**sizes, hidden_dropout_prob=0, attention_probs_dropout_prob=0)
        transformers.BertModel(config).save_pretrained(folder)
        tokenizer().save_pretrained(folder)
        model = library.SentenceTransformer(modules=[modules.Transformer(folder), modules.Pooling(8, "max")], device="cpu")
    pairs = datasets.Dataset.from_dict({"first": TEXTS, "second": TEXTS[::-1], "score": [i % 3 / 2 for i in range(30)]})
    settings = {"eval_strategy": "epoch", "save_strategy": "epoch", "load_best_model_at_end": True, "greater_is_better": True}
    pausing(library.SentenceTransformerTrainer, lambda state: state.global_step == 6)(
        model=model,
        args=library.SentenceTransformerTrainingArguments("out", num_train_epochs=2, **settings, **QUIET),
        train_dataset=pairs,
        eval_dataset=pairs,
        loss=losses.CosineSimilarityLoss(model),
    ).train()
    return (model,)


def weights_in(path):
    return load_file(path) if path.suffix == ".safetensors" else torch.load(path, weights_only=False)["state_dict"]


model, *numbers = globals()[args.framework]()
saved = [weights_in(path) for path in sorted(Path("out").rglob("*")) if path.suffix in (".safetensors", ".ckpt")]
tensors = [weights[name] for weights in (model.state_dict(), *saved) for name in sorted(weights)]
Path("output").mkdir(exist_ok=True)
Path("output/values.json").write_text(json.dumps(numbers + [value for tensor in tensors for value in tensor.flatten().tolist()]))
