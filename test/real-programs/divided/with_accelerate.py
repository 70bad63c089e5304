import torch
from accelerate import Accelerator
from common import LABELS, POINTS, network, show

accelerator = Accelerator(gradient_accumulation_steps=2)
model = network()
loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(POINTS, LABELS), 16, shuffle=True)
model, optimizer, loader = accelerator.prepare(model, torch.optim.AdamW(model.parameters(), 0.01), loader)
for _ in range(2):
    for points, labels in loader:
        with accelerator.accumulate(model):
            accelerator.backward(torch.nn.functional.cross_entropy(model(points), labels))
            optimizer.step()
            optimizer.zero_grad()
show(model)
