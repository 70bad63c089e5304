"""The scripts that cover the fields of TrainingArguments, the hooks of callbacks, and subclasses of the Trainer."""

from functools import partial

from generated.runner import Schedule

from gradmesh_engine.compat.surface import HF_HOOKS

from .case import RESUMED, Case

case = partial(Case, "hf")
# There are more trainers than batches in a step, until one is killed.
CUT = Schedule(4, ((5, "kill"),))

OWN_STEP = """
class Mine(Trainer):
    def training_step(self, model, inputs, num_items_in_batch=None):
        model.train()
        loss = model(**inputs).loss + 0.01 * model.score.weight.square().sum()
        loss.backward()
        return loss.detach()

train(Mine, classes, [Average()], max_grad_norm=0, learning_rate=0.02)
"""
OWN_LOSS = """
class Mine(Trainer):
    def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
        return model(**inputs).loss

train(Mine)
"""
AUXILIARY = """
class Mine(Trainer):
    def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
        loss, outputs = super().compute_loss(model, inputs, True, num_items_in_batch)
        loss += {}
        return loss
"""
PER_SAMPLE = AUXILIARY.format("outputs.logits.square().mean()")
STREAM = """
class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(texts * 3)
"""
RESUMING = """
import os
import transformers.trainer
from transformers.trainer_utils import get_last_checkpoint
# Version 4 would complete any epoch in the order of the first, which a job does not imitate.
def skip_in_same_epoch(loader, count, skip=transformers.trainer.skip_first_batches):
    rest = skip(loader, count)
    rest.iteration = loader.iteration
    return rest
if transformers.__version__.startswith("4."):
    transformers.trainer.skip_first_batches = skip_in_same_epoch
last = get_last_checkpoint("out") if os.path.isdir("out") else None
train(resume_from_checkpoint=last, num_train_epochs=4, save_steps=2, save_total_limit=1, restore_callback_states_from_checkpoint=True)
"""

CASES = {
    "a list of batches as the loader": case("""
        class Mine(Trainer):
            def get_train_dataloader(self):
                return list(torch.utils.data.DataLoader(texts, 4))
        train(Mine, gradient_accumulation_steps=1, max_steps=13)
    """),
    "own training_step and a moving average": case(OWN_STEP, schedule=RESUMED),
    "a loss that ignores the number of labels": case(OWN_LOSS, schedule=CUT),
    "cut batches": case("train()", schedule=CUT),
    "an auxiliary loss": case(PER_SAMPLE + "train(Mine, dataloader_num_workers=1)"),
    "an auxiliary loss that a cut changes": case(PER_SAMPLE + "train(Mine)", "warned", "stay whole", schedule=CUT),
    "an auxiliary loss in cut batches": case(AUXILIARY.format("model.lm_head.weight.square().mean()") + "train(Mine)", schedule=CUT),
    "an auxiliary loss that begins later": case(
        AUXILIARY.format("outputs.logits.square().mean() if self.state.global_step > 3 else 0") + "train(Mine)", "refused", "it began"
    ),
    "an auxiliary loss whose first samples have equally many labels": case(
        PER_SAMPLE + "train(Mine, texts[:1] * 12 + texts, train_sampling_strategy='sequential', max_steps=3)",
        "refused",
        "adds a term",
        schedule=CUT,
    ),
    "an auxiliary loss of a mixture of experts": case("""
        from transformers import MixtralConfig, MixtralForCausalLM
        sizes = dict(vocab_size=16, hidden_size=8, intermediate_size=8, num_hidden_layers=1, num_attention_heads=2, num_key_value_heads=2)
        train(model=MixtralForCausalLM(MixtralConfig(**sizes, output_router_logits=True, router_aux_loss_coef=0.1, initializer_range=0.3)))
    """),
    "variables outside a callback": case(
        """
        import argparse
        steps, options = 0, argparse.Namespace(decay=1.0)
        def count():
            global steps
            steps += 1
        def main():
            total = 0
            class Shrinking(TrainerCallback):
                seen, calls = [], 0
                def on_step_end(self, args, state, control, model, **_):
                    nonlocal total
                    count()
                    total += steps
                    options.decay *= 0.99
                    Shrinking.calls += 1
                    self.seen.append(total)
                    model.lm_head.weight.data.mul_(options.decay)
            train(callbacks=[Shrinking()])
            torch.save([steps, total, Shrinking.seen, Shrinking.calls], "variables.pt")
        main()
        """,
        schedule=RESUMED,
    ),
    "variables that count batches": case(
        "seen = []" + AUXILIARY.format("seen.append(1) or 0") + "train(Mine)", "refused", r"__main__\.seen changes while a batch"
    ),
    "optimizer": case("""
        train(optim="adamw_torch", optim_args="unused=1", learning_rate=0.01, adam_beta1=0.8, adam_beta2=0.9, adam_epsilon=1e-3,
              weight_decay=0.1, lr_scheduler_type="polynomial", lr_scheduler_kwargs={"power": 2}, warmup_steps=2, max_grad_norm=0.3,
              label_smoothing_factor=0.1, seed=3, data_seed=4, max_steps=9, full_determinism=True, average_tokens_across_devices=False)
    """),
    "counting": case("""
        train(include_num_input_tokens_seen="non_padding", ignore_data_skip=True, logging_strategy="epoch", logging_first_step=True,
              logging_nan_inf_filter=False, num_train_epochs=2.4, save_only_model=True)
    """),
    "cache": case("train(use_cache=True)"),
    "loader": case("""
        train(dataloader_drop_last=True, dataloader_num_workers=1, dataloader_persistent_workers=True, dataloader_prefetch_factor=3,
              remove_unused_columns=False, label_names=["labels"])
    """),
    "grouped by length": case('train(train_sampling_strategy="group_by_length", length_column_name="size", eval_strategy="epoch")'),
    "arguments of version 4": case("""
        train(data=classes, metrics=lambda result: {"mean": float(result.inputs.mean())}, include_inputs_for_metrics=True,
              eval_strategy="epoch", group_by_length=True, warmup_ratio=0.3, save_safetensors=False)
    """),
    "rebalanced": case('train(train_sampling_strategy="batch_rebalance")'),
    "unseeded sampler": case('train(accelerator_config={"use_seedable_sampler": False}, eval_strategy="epoch")'),
    "stream": case(STREAM + "train(data=Stream(), max_steps=8)"),
    "a stream that starts again": case(STREAM + "train(data=Stream(), max_steps=12)", "refused", "has started again"),
    "recomputed activations": case("""
        if "activation_checkpointing" in TrainingArguments.__dataclass_fields__:
            train(activation_checkpointing=True, activation_checkpointing_kwargs={"use_reentrant": True})
        else:
            train(gradient_checkpointing=True, gradient_checkpointing_kwargs={"use_reentrant": True})
    """),
    # A rounding error in a weight can change its bfloat16 value by 2^-8.
    "bfloat16": case('train(bf16=True, bf16_full_eval=True, eval_strategy="epoch")', tolerance=2**-8),
    "best model": case("""
        train(data=classes, metrics=lambda result: {"mean": float(result.predictions[0].mean())}, eval_strategy="steps", eval_steps=2,
              eval_delay=3, eval_on_start=True, per_device_eval_batch_size=2, save_strategy="best", load_best_model_at_end=True,
              metric_for_best_model="mean", greater_is_better=False, eval_do_concat_batches=False, eval_use_gather_object=True)
    """),
    "evaluation in batches": case("""
        train(data=classes, metrics=lambda result, compute_result: {"mean": float(result.predictions.mean())}, eval_strategy="epoch",
              batch_eval_metrics=True, eval_accumulation_steps=1, include_for_metrics=["inputs"])
    """),
    "every hook": case(
        f"""
        import collections, os
        class Counting(TrainerCallback):
            def __init__(self):
                self.calls = collections.Counter()
            def on_save(self, args, state, control, **_):
                os.remove(f"out/checkpoint-{{state.global_step}}/optimizer.pt")
        for name in {[*HF_HOOKS.compared.split(), "on_substep_end"]}:
            setattr(Counting, name, lambda self, args, state, *_, name=name, **__: self.calls.update([(name, state.global_step)]))
        counting = Counting()
        train(callbacks=[counting], eval_strategy="epoch", prediction_loss_only=True, save_steps=3).predict(texts[:4])
        torch.save(dict(counting.calls), "calls.pt")
    """,
        schedule=RESUMED,
    ),
    "a callback that changes a layer, copies the model, and stops on the main trainer": case("""
        import copy
        class Deciding(TrainerCallback):
            def on_train_begin(self, args, state, control, model, **_):
                self.early = copy.deepcopy(model)
            def on_step_end(self, args, state, control, model, **_):
                if state.global_step == 1:
                    model.transformer.ln_f.eps = 0.5
                    self.early.load_state_dict(model.state_dict())
                if state.is_world_process_zero and state.global_step == 7:
                    control.should_training_stop = True
        deciding = Deciding()
        train(callbacks=[deciding])
        torch.save(deciding.early.state_dict(), "early.pt")
    """),
    "a count of batches that the loss uses": case(
        """
        class Mine(Trainer):
            seen = 0
            def compute_loss(self, *args, **kwargs):
                self.seen += 1
                return super().compute_loss(*args, **kwargs) / self.seen
        train(Mine)
        """,
        "refused",
        r"Mine\.seen changes while a batch is computed",
    ),
    "resuming from the job's own checkpoints": case(RESUMING, schedule=RESUMED),
    "resuming from an earlier checkpoint": case(RESUMING, before="train(max_steps=5, save_steps=2)", schedule=RESUMED),
    "training twice": case('train(model=train(max_steps=3, callbacks=[Average()]).model, output_dir="second")', schedule=RESUMED),
    "training twice with one Trainer": case(
        """
        trainer = train(num_train_epochs=1, eval_strategy="epoch", save_strategy="epoch", load_best_model_at_end=True)
        trainer.train()
        trainer.save_model("second")
    """,
        schedule=RESUMED,
    ),
    "methods of the instance, and sync_gradients": case("""
        trainer = create(data=classes)
        training_step = trainer.training_step
        def flipping(model, inputs, count):
            return training_step(model, inputs | {"labels": 1 - inputs["labels"]} if trainer.accelerator.sync_gradients else inputs, count)
        trainer.training_step = flipping
        trainer.get_train_dataloader = lambda: torch.utils.data.DataLoader(classes[::-1], 4)
        trainer.train()
    """),
    "a checkpoint that the job deletes": case(
        'train(resume_from_checkpoint="out/checkpoint-2", num_train_epochs=3, save_steps=2, save_total_limit=1)',
        before="train(max_steps=2, save_steps=2)",
        schedule=RESUMED,
    ),
    "a checkpoint that never existed": case('train(resume_from_checkpoint="absent")', "refused", "resumes from absent"),
    "a checkpoint that is finished": case("train(resume_from_checkpoint=True)", before="train()", schedule=Schedule(2)),
    "a checkpoint that is at max_steps": case("train(resume_from_checkpoint=True, max_steps=2)", before="train(max_steps=2)"),
    "DeepSpeed": case('train(deepspeed="zero.json")', "refused", "deepspeed .*mesh run.*--shard"),
    "FSDP": case('train(fsdp="full_shard")', "refused", "fsdp .*mesh run.*--shard"),
    "LOMO": case('train(optim="lomo")', "refused", "steps during the backward pass"),
}
