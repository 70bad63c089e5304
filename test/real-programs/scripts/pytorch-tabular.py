import torch
from pytorch_tabular import TabularModel
from pytorch_tabular.config import DataConfig, OptimizerConfig, TrainerConfig
from pytorch_tabular.models import CategoryEmbeddingModelConfig
from series import waves

table = waves(4, 40).drop(columns="ds")
table["is_high"] = (table["y"] > 3).astype(int)
model = TabularModel(
    data_config=DataConfig(target=["is_high"], continuous_cols=["day", "y"], categorical_cols=["unique_id"]),
    model_config=CategoryEmbeddingModelConfig(task="classification", layers="16-8", dropout=0.0, embedding_dropout=0.0),
    optimizer_config=OptimizerConfig(),
    trainer_config=TrainerConfig(batch_size=16, max_epochs=2),
)
model.fit(train=table)
model.evaluate(table)
model.save_model("out")
torch.save(TabularModel.load_model("out").model.state_dict(), "weights.pt")
