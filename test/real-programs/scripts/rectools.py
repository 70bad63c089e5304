import numpy as np
import pandas as pd
import pytorch_lightning
import torch
from rectools.dataset import Dataset
from rectools.models import SASRecModel

# The gradient of attention's key bias is zero. In float32, its rounding errors are large enough for Adam to follow them.
torch.set_default_dtype(torch.float64)
pytorch_lightning.seed_everything(0)
users, days = np.divmod(np.arange(64 * 7), 7)
dates = pd.Timestamp("2020-01-01") + pd.to_timedelta(days, "D")
data = Dataset.construct(pd.DataFrame({"user_id": users, "item_id": np.random.randint(0, 20, len(users)), "weight": 1, "datetime": dates}))
model = SASRecModel(n_blocks=1, n_heads=2, n_factors=16, dropout_rate=0.0, session_max_len=6, batch_size=8, epochs=2)
model.fit(data)
model.recommend([0, 1], data, k=3, filter_viewed=True)
torch.save(model.torch_model.state_dict(), "weights.pt")
