"""Small training problems, each of which runs as a plain PyTorch loop and as a script. The plain loop is the reference of the tests."""

import itertools

import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset

import gradmesh


def samples(count=37):
    generator = torch.Generator().manual_seed(0)
    inputs = torch.randn(count, 4, generator=generator)
    return inputs, (inputs[:, 0] > 0.5).long()


class Problem:
    """A classifier. A subclass changes some of its methods."""

    epochs = 3
    seed = 5
    steps_options: dict = {}  # noqa: RUF012

    def make_model(self):
        return nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 2))

    def make_loader(self):
        return DataLoader(TensorDataset(*samples()), batch_size=8, shuffle=True)

    def make_optimizer(self):
        return torch.optim.SGD(self.model.parameters(), 0.1, momentum=0.9)

    def make_others(self):
        """Returns further objects to attach."""
        return []

    def loss(self, batch):
        inputs, labels = batch
        return functional.cross_entropy(self.model(inputs.to(self.device)), labels.to(self.device))

    def before_epoch(self, epoch):
        pass

    def after_step(self):
        pass

    def result(self):
        return {name: tensor.cpu() for name, tensor in self.model.state_dict().items()}

    def set_up(self, device="cpu"):
        torch.manual_seed(self.seed)
        self.device, self.job, self.step = device, None, None
        self.model = self.make_model().to(device)
        self.loader, self.optimizer = self.make_loader(), self.make_optimizer()
        self.others = self.make_others()

    def plain(self):
        self.set_up()
        for epoch in range(self.epochs):
            self.before_epoch(epoch)
            for batch in self.loader:
                self.loss(batch).backward()
                self._update()
        return self.result()

    def script(self, device="cpu", **options):
        self.set_up(device)
        self.job = job = gradmesh.attach(self.model, self.optimizer, *self.others, **options)
        for epoch in job.epochs(self.epochs):
            self.before_epoch(epoch)
            for self.step in job.steps(self.loader, **self.steps_options):  # noqa: B020
                for batch in self.step:
                    self.loss(batch).backward()
                self._update()
        return self.result()

    def distributed(self, rank, ranks):
        """Trains as one process of DistributedDataParallel. The processes take the loader's batches in turn, as with Accelerate."""
        self.set_up()
        module = self.model
        self.model = nn.parallel.DistributedDataParallel(module)
        for epoch in range(self.epochs):
            self.before_epoch(epoch)
            for batch in itertools.islice(self.loader, rank, None, ranks):
                self.loss(batch).backward()
                self._update()
        self.model = module
        return self.result()

    def _update(self):
        self.optimizer.step()
        self.optimizer.zero_grad()
        self.after_step()


def assert_same(actual, expected):
    torch.testing.assert_close(actual, expected, rtol=0, atol=1e-5)


def distance(first, second):
    return max(float((first[name] - second[name]).abs().max()) for name in first)
