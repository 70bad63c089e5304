from pathlib import Path

import lightning
from gluonts.dataset.pandas import PandasDataset
from gluonts.torch import DeepAREstimator
from series import waves

lightning.seed_everything(0)
data = PandasDataset.from_long_dataframe(waves(4, 60), item_id="unique_id", timestamp="ds", target="y", freq="D")
sizes = {"hidden_size": 8, "batch_size": 8, "num_batches_per_epoch": 8, "lags_seq": [1, 2, 7]}
# Its loader has no length, so a job asks for limit_train_batches.
limits = {"max_epochs": 2, "limit_train_batches": 8}
predictor = DeepAREstimator(freq="D", prediction_length=4, dropout_rate=0.0, trainer_kwargs=limits, **sizes).train(data)
list(predictor.predict(data))
Path("out").mkdir()
predictor.serialize(Path("out"))
