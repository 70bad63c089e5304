"""Scripts on emulated GPUs end like a plain loop on a CPU."""

import torch
from emulated_cuda import machine_or_skip
from local_job import LocalJob, train, train_through_churn
from problems import Problem, assert_same
from torch import nn
from torch.nn import functional


class Weighted(Problem):
    """The check has to find the class weights among the tensors on the GPU, and the state of Adam has to travel."""

    def make_optimizer(self):
        return torch.optim.Adam(self.model.parameters(), 0.01)

    def loss(self, batch):
        inputs, labels = (tensor.to(self.device) for tensor in batch)
        return functional.cross_entropy(self.model(inputs), labels, torch.tensor([1.0, 5.0], device=self.device))


class Normalized(Problem):
    def make_model(self):
        return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Tanh(), nn.Dropout(0.3), nn.Linear(8, 2))


def on_gpus():
    """A process that has used a GPU cannot fork, so the run under plain Python comes last."""
    weighted = train_through_churn(lambda: Weighted().script("cuda"))
    one, _ = train(lambda: Normalized().script("cuda"), 1, ranks=2)
    several, _ = train_through_churn(lambda: Normalized().script("cuda"), ranks=2)
    return weighted, one, several, Weighted().script("cuda")


class Recurrent(Problem):
    epochs = 1

    def make_model(self):
        model = super().make_model()
        model[0].memory = nn.LSTM(2, 2, num_layers=2, dropout=0.5).requires_grad_(False)
        return model


def advice_on_gpus():
    texts = []
    for trainers in (2, 4):
        with LocalJob(lambda: Recurrent().script("cuda"), trainers) as job:
            texts.append([str(text) for _, text in job.run(2).notices])
    return texts


def test_the_first_lines_name_what_keeps_gpus_waiting(tmp_path):
    on_two, on_four = machine_or_skip(tmp_path, gpus=1).call(advice_on_gpus)
    assert sum("cuDNN prepares the dropout of '0.memory'" in text for text in on_two) == 1
    assert not any("mesh train" in text for text in on_two)
    (advice,) = [text for text in on_four if "mesh train" in text]
    assert "at most 2 of a step's 8 samples" in advice and advice.endswith("train.py --ranks 4")


def test_scripts_pass_through_churn_on_gpus(tmp_path):
    machine = machine_or_skip(tmp_path, gpus=1)
    (weighted, warnings), one, several, alone = machine.call(on_gpus)
    expected = Weighted().plain()
    assert_same(weighted, expected)
    assert_same(alone, expected)
    assert warnings == []
    assert_same(several, one)
    assert [process.races for process in machine.processes() if process.races] == []
