import pytorch_lightning as lightning
import torch
from lightly.loss import NTXentLoss
from lightly.models.modules import SimCLRProjectionHead
from lightly.transforms.multi_view_transform import MultiViewTransform
from torch import nn
from torchvision import datasets, transforms


class SimCLR(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.network = nn.Sequential(nn.Conv2d(3, 4, 4, 4), nn.ReLU(), nn.Flatten(), SimCLRProjectionHead(64, 16, 8))
        self.criterion = NTXentLoss()

    def training_step(self, batch):
        return self.criterion(*map(self.network, batch[0]))

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.05)


lightning.seed_everything(0)
# The two views are fixed, because no job draws the numbers of one process.
views = MultiViewTransform([transforms.ToTensor(), transforms.Compose([transforms.Grayscale(3), transforms.ToTensor()])])
loader = torch.utils.data.DataLoader(datasets.FakeData(64, (3, 16, 16), transform=views), 8, shuffle=True, drop_last=True)
module = SimCLR()
lightning.Trainer(max_epochs=2, devices=1).fit(module, loader)
torch.save(module.state_dict(), "weights.pt")
