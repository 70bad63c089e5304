"""A forecasting model that scales an empty window by the mean of its batch gives the stock result, or the job stops."""

import pytest
from generated.runner import Schedule
from unchanged.case import Case

pytest.importorskip("transformers.models.time_series_transformer.modeling_time_series_transformer")
pytest.importorskip("pytorch_lightning")

# The only empty window is in the sixth batch, which no check of the loss reads.
FORECAST = """
from types import SimpleNamespace
from transformers.models.time_series_transformer.modeling_time_series_transformer import TimeSeriesMeanScaler

inputs[21] = {value}

class Forecast(Module):
    def __init__(self):
        super().__init__()
        self.scaler = TimeSeriesMeanScaler(SimpleNamespace(default_scale={default}))

    def loss(self, batch):
        observed = (batch[0] < 5).float()
        return self.layers(self.scaler(batch[0], observed)[0]).square().mean()

    def train_dataloader(self):
        return DataLoader(TensorDataset(inputs), 4)

train(Forecast(), max_epochs=1, max_steps=8, limit_val_batches=0)
"""


@pytest.mark.parametrize(("value", "default", "outcome"), [(6, None, "refused"), (1, None, "right"), (6, 1.0, "right")])
def test_only_an_empty_window_without_a_default_scale_stops_the_job(value, default, outcome):
    Case("lightning", FORECAST.format(value=value, default=default), outcome, "default_scale", schedule=Schedule()).check()
