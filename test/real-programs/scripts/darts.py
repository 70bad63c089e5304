import torch
from darts import TimeSeries
from darts.models import NBEATSModel
from series import waves

data = TimeSeries.from_dataframe(waves(1, 75), "ds", "y")
model = NBEATSModel(8, 4, num_stacks=2, num_layers=2, layer_widths=16, batch_size=8, n_epochs=2, random_state=0)
model.fit(data, val_series=data)
model.predict(4)
model.save("model.pt")
torch.save(model.model.state_dict(), "weights.pt")
