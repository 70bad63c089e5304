"""With phases, a GAN updates its networks one after the other on the same batch."""

import pytest
import torch
from local_job import train, train_through_churn
from problems import assert_same, distance, samples
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset

import gradmesh


class Gan:
    def __init__(self, count=37, draws_noise=False):
        torch.manual_seed(0)
        self.networks = nn.ModuleList([nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 1)), nn.Linear(4, 4)])
        self.optimizers = [torch.optim.SGD(network.parameters(), 0.3, momentum=0.5) for network in self.networks]
        self.loader = DataLoader(TensorDataset(samples(count)[0], torch.randn(count, 4)), 8, shuffle=True)
        self.draws_noise, self.noises = draws_noise, []

    def loss(self, phase, real, noise):
        discriminator, generator = self.networks
        self.noises.append(torch.randn_like(noise) if self.draws_noise else noise)
        fake = generator(self.noises[-1])
        if phase == 1:
            return functional.softplus(-discriminator(fake)).mean()
        return functional.softplus(-discriminator(real)).mean() + functional.softplus(discriminator(fake.detach())).mean()

    def plain(self):
        for _ in range(2):
            for batch in self.loader:
                for phase, optimizer in enumerate(self.optimizers):
                    optimizer.zero_grad()
                    self.loss(phase, *batch).backward()
                    optimizer.step()
        return self.networks.state_dict()

    def script(self):
        job = gradmesh.attach(*self.networks, *self.optimizers)
        for _ in job.epochs(2):
            for step in job.steps(self.loader, phases=2):
                for batch in step:
                    self.loss(step.phase, *batch).backward()
                self.optimizers[step.phase].step()
        return self.networks.state_dict()


@pytest.mark.parametrize("count", [32, 33])
def test_a_gan_ends_like_a_plain_loop_also_if_it_resumes_between_its_updates(count):
    expected = Gan(count).plain()
    assert distance(expected, Gan(count).networks.state_dict()) > 0.1
    assert_same(Gan(count).script(), expected)
    result, warnings = train_through_churn(lambda: Gan(count).script())
    assert_same(result, expected)
    assert warnings == []


def test_the_phases_of_a_batch_draw_the_same_noise():
    gan = Gan(32, draws_noise=True)
    gan.script()
    noises = torch.stack(gan.noises)
    assert torch.equal(noises[0::2], noises[1::2])
    assert len(noises.unique(dim=0)) == 8


def test_ranks_make_that_noise_the_same_on_any_number_of_trainers():
    def script():
        return Gan(48, draws_noise=True).script()

    assert_same(train_through_churn(script, ranks=2)[0], train(script, 1, ranks=2)[0])
