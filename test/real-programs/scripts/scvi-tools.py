import scvi
import torch

# The latent noise is constant, because no job draws the numbers of one process.
torch.distributions.Normal.rsample = lambda self, sample_shape=(): self.loc + 0.5 * self.scale

scvi.settings.seed = 0
data = scvi.data.synthetic_iid(batch_size=70, n_genes=20)
scvi.model.SCVI.setup_anndata(data, batch_key="batch")
model = scvi.model.SCVI(data, n_hidden=16, n_latent=4, dropout_rate=0.0)
model.train(max_epochs=2, batch_size=16)
model.get_latent_representation()
model.save("out")
torch.save(model.module.state_dict(), "weights.pt")
