import numpy as np
import pytorch_lightning as lightning
import torch
from timm.data import Mixup
from timm.loss import SoftTargetCrossEntropy
from timm.models import VisionTransformer
from timm.utils import ModelEmaV3


class Classifier(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.network = VisionTransformer(img_size=16, patch_size=4, num_classes=2, embed_dim=16, depth=1, num_heads=2)
        self.average = ModelEmaV3(self.network, decay=0.8)
        self.mixup = Mixup(mixup_alpha=0.8, cutmix_alpha=1.0, num_classes=2)
        self.criterion = SoftTargetCrossEntropy()

    def training_step(self, batch):
        # No job draws the numbers of one process, so these follow from the step.
        np.random.seed(self.global_step)
        images, labels = self.mixup(*batch)
        return self.criterion(self.network(images), labels)

    def on_train_batch_end(self, *_):
        self.average.update(self.network, step=self.global_step)

    def validation_step(self, batch):
        self.log("error", torch.nn.functional.cross_entropy(self.average(batch[0]), batch[1]))

    def configure_optimizers(self):
        return torch.optim.SGD(self.network.parameters(), 0.05, momentum=0.5)


lightning.seed_everything(0)
data = [(image, int(image.mean() > 0)) for image in torch.randn(64, 3, 16, 16)]
module = Classifier()
loaders = torch.utils.data.DataLoader(data, 8, shuffle=True), torch.utils.data.DataLoader(data[:32], 8)
lightning.Trainer(max_epochs=2, devices=1).fit(module, *loaders)
torch.save(module.state_dict(), "weights.pt")
