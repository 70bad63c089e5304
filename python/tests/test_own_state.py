"""An attribute of a script's Trainer or callback that comes to differ between the trainers is named, in whichever step that happens."""

import pytest
import torch
from local_job import LocalJob, ScriptError

transformers = pytest.importorskip("transformers")

import gradmesh.hf  # noqa: E402


def messages_of(in_batch=lambda *_: None, callback=transformers.TrainerCallback):
    class Scaling(gradmesh.hf.Trainer):
        scale = 1.0

        def compute_loss(self, model, inputs, **_):
            loss = (model(inputs["input"]) - 3 * inputs["input"]).square().mean()
            if self.state.global_step == 5:
                in_batch(self, loss.item())
            return loss * self.scale * self.tensor * self.table["factor"]

    def script():
        data = [{"input": value} for value in torch.randn(56, 1)]
        arguments = transformers.TrainingArguments("out", num_train_epochs=1, use_cpu=True, save_strategy="no", disable_tqdm=True)
        hooks = callback()
        trainer = hooks.trainer = Scaling(torch.nn.Linear(1, 1), arguments, train_dataset=data, callbacks=[hooks])
        trainer.tensor, trainer.table = torch.ones(()), {"factor": 1.0}
        trainer.train()

    with LocalJob(script, 2) as job:
        job.finish()
    return set(job.warnings), [text for level, text in job.notices if level == "info"]


@pytest.mark.parametrize(
    ("name", "change"),
    [
        ("scale", lambda trainer, loss: setattr(trainer, "scale", loss)),
        ("tensor", lambda trainer, loss: trainer.tensor.fill_(loss)),
        ("table", lambda trainer, loss: trainer.table.update(factor=loss)),
    ],
)
def test_a_change_in_a_single_batch_gets_a_warning(name, change):
    (warning,), _ = messages_of(change)
    assert warning.startswith(f"Scaling.{name} changes while a batch is computed")


def test_an_equal_value_is_no_change():
    assert messages_of(lambda trainer, _: setattr(trainer, "tensor", torch.ones(())))[0] == set()


def set_own_scale(self, _arguments, state, _control, **_):
    self.trainer.scale = 2.0 if state.is_world_process_zero else 3.0


def test_a_value_that_is_taken_from_the_main_trainer_in_time_is_logged_once():
    class AfterStep(transformers.TrainerCallback):
        on_step_end = set_own_scale

    warnings, lines = messages_of(callback=AfterStep)
    assert warnings == set() and sum(line.startswith("Scaling.scale differs") for line in lines) == 1


def test_different_values_that_a_step_has_used_stop_the_job():
    class BeforeStep(transformers.TrainerCallback):
        on_step_begin = set_own_scale

    with pytest.raises(ScriptError, match=r"different values of Scaling\.scale"):
        messages_of(callback=BeforeStep)
