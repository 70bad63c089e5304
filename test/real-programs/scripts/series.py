import numpy as np
import pandas as pd


def waves(count, length):
    """Returns noisy daily series in the long format."""
    names, days = np.divmod(np.arange(count * length), length)
    values = 3 + np.sin(days + names) + np.random.default_rng(0).normal(0, 0.2, len(days))
    dates = pd.Timestamp("2020-01-01") + pd.to_timedelta(days, "D")
    return pd.DataFrame({"unique_id": names.astype(str), "day": days, "ds": dates, "y": values})
