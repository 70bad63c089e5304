import torch
from neuralforecast import NeuralForecast
from neuralforecast.models import NBEATS
from series import waves

# It takes all windows of a batch's series, instead of random ones.
model = NBEATS(h=4, input_size=8, max_steps=16, mlp_units=3 * [[16, 16]], batch_size=8, windows_batch_size=None)
forecast = NeuralForecast([model], freq="D")
forecast.fit(waves(32, 24).drop(columns="day"))
forecast.predict()
forecast.save("out")
torch.save(forecast.models[0].state_dict(), "weights.pt")
