"""A loop that has not been ported."""

import torch

model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for batch in torch.randn(4, 8, 4):
    model(batch).square().mean().backward()
    optimizer.step()
