import lightning
import torch
from pytorch_forecasting import QuantileLoss, TemporalFusionTransformer, TimeSeriesDataSet
from series import waves

lightning.seed_everything(0)
table = waves(8, 24)
data = TimeSeriesDataSet(table, "day", "y", ["unique_id"], max_encoder_length=8, max_prediction_length=4, time_varying_unknown_reals=["y"])
validation = TimeSeriesDataSet.from_dataset(data, table, predict=True).to_dataloader(train=False, batch_size=4)
model = TemporalFusionTransformer.from_dataset(data, hidden_size=8, attention_head_size=1, dropout=0.0, loss=QuantileLoss())
callbacks = [lightning.pytorch.callbacks.LearningRateMonitor(), lightning.pytorch.callbacks.EarlyStopping("val_loss")]
trainer = lightning.Trainer(max_epochs=2, gradient_clip_val=0.1, limit_train_batches=8, callbacks=callbacks)
trainer.fit(model, data.to_dataloader(batch_size=8), validation)
best = TemporalFusionTransformer.load_from_checkpoint(trainer.checkpoint_callback.best_model_path)
best.predict(validation)
torch.save(best.state_dict(), "weights.pt")
