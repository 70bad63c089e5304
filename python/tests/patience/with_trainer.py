from problem import BATCH, EPOCHS, PATIENCE, Model, args, report, samples
from transformers import EarlyStoppingCallback, Trainer, TrainerCallback, TrainingArguments


class Stop(TrainerCallback):
    def on_step_end(self, _arguments, state, control, **_):
        control.should_training_stop |= state.global_step == args.stop_at and not state.is_world_process_zero


arguments = TrainingArguments(
    "out",
    num_train_epochs=EPOCHS,
    per_device_train_batch_size=BATCH,
    optim="sgd",
    learning_rate=1,
    max_grad_norm=0,
    lr_scheduler_type="constant",
    eval_strategy="epoch",
    save_strategy="epoch",
    load_best_model_at_end=True,
    report_to=[],
    disable_tqdm=True,
)
rows = [{"labels": value} for value in samples.tolist()]
trainer = Trainer(Model(), arguments, train_dataset=rows, eval_dataset=rows[:1], callbacks=[EarlyStoppingCallback(PATIENCE), Stop()])
trainer.train()
report(trainer.state.best_metric, trainer.model.weight, trainer.state.global_step)
