"""Takes one step over four samples with no distributed code, and prints the weight. One process with the whole batch gets 2.5."""

import sys

import torch

framework, batch = sys.argv[1], int(sys.argv[2])
loader = torch.utils.data.DataLoader(torch.tensor([[1.0], [2.0], [3.0], [4.0]]), batch)
layer = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(layer.weight)
optimizer = torch.optim.SGD(layer.parameters(), 1.0)

if framework == "lightning":
    import pytorch_lightning as lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = layer

        def training_step(self, samples):
            return -self.layer(samples).mean()

        def configure_optimizers(self):
            return optimizer

    lightning.Trainer(max_epochs=1, barebones=True).fit(Module(), loader)
else:
    model = layer
    if framework == "accelerate":
        from accelerate import Accelerator

        model, optimizer, loader = Accelerator().prepare(layer, optimizer, loader)
    (-model(next(iter(loader))).mean()).backward()
    optimizer.step()
print("weight", layer.weight.item())
if torch.distributed.is_initialized():
    torch.distributed.barrier()
    torch.distributed.destroy_process_group()
