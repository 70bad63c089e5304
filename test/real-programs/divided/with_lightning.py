"""A GAN, which optimizes manually."""

import pytorch_lightning as pl
import torch
from common import POINTS, network, show
from torch.nn.functional import softplus


class Gan(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.automatic_optimization = False
        self.generator, self.critic = network(4, 8), network(8, 1)

    def forward(self, noise):
        return self.generator(noise)

    def training_step(self, real):
        fake = self(torch.randn(len(real), 4))
        losses = (
            lambda: softplus(-self.critic(fake)).mean(),
            lambda: softplus(-self.critic(real)).mean() + softplus(self.critic(fake.detach())).mean(),
        )
        for optimizer, loss in zip(self.optimizers(), losses, strict=True):
            optimizer.zero_grad()
            self.manual_backward(loss())
            optimizer.step()

    def configure_optimizers(self):
        return [torch.optim.Adam(part.parameters(), 0.01) for part in (self.generator, self.critic)]


gan = Gan()
trainer = pl.Trainer(max_epochs=2, precision="64-true", logger=False, enable_checkpointing=False)
trainer.fit(gan, torch.utils.data.DataLoader(POINTS, 16))
show(gan)
