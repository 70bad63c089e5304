import numpy as np
import torch
from neuralprophet import NeuralProphet, set_random_seed
from series import waves

# NeuralProphet 0.9 uses this name of NumPy 1.
np.NaN = np.nan
set_random_seed(0)
data = waves(1, 64)[["ds", "y"]]
# One batch holds all samples, so that DDP takes the same steps as one process.
model = NeuralProphet(epochs=16, batch_size=64, learning_rate=0.01)
model.fit(data, freq="D", progress=None)
forecast = torch.tensor(model.predict(data).yhat1)
torch.save({**model.model.state_dict(), "forecast": forecast}, "weights.pt")
