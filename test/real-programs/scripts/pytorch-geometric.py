import lightning
import torch
from torch_geometric.data.lightning import LightningDataset
from torch_geometric.datasets import FakeDataset
from torch_geometric.nn import GIN, global_mean_pool
from torchmetrics import Accuracy


class Classifier(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.network = GIN(4, 16, num_layers=2, out_channels=3)
        self.accuracy = Accuracy("multiclass", num_classes=3)

    def forward(self, graphs):
        return global_mean_pool(self.network(graphs.x, graphs.edge_index), graphs.batch)

    def training_step(self, graphs):
        return torch.nn.functional.cross_entropy(self(graphs), graphs.y)

    def validation_step(self, graphs):
        self.accuracy(self(graphs), graphs.y)
        self.log("accuracy", self.accuracy, batch_size=len(graphs))

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), 0.01)


lightning.seed_everything(0)
data = FakeDataset(88, avg_num_nodes=12, avg_degree=3, num_channels=4, num_classes=3)
module = Classifier()
lightning.Trainer(max_epochs=2).fit(module, LightningDataset(data[:64], data[64:], batch_size=8))
torch.save(module.state_dict(), "weights.pt")
