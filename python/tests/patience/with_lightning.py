import pytorch_lightning as lightning
import torch
from problem import BATCH, EPOCHS, PATIENCE, Model, args, report, samples
from torch.utils.data import DataLoader


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.model = Model()

    def training_step(self, labels):
        return self.model(labels)

    def validation_step(self, labels):
        self.log("loss", self.model(labels)["loss"])

    def on_train_batch_end(self, *_):
        self.trainer.should_stop |= self.global_step == args.stop_at and not self.trainer.is_global_zero

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 1)


best = lightning.callbacks.ModelCheckpoint("out", monitor="loss")
callbacks = [best, lightning.callbacks.EarlyStopping("loss", patience=PATIENCE)]
trainer = lightning.Trainer(max_epochs=EPOCHS, callbacks=callbacks, logger=False, enable_progress_bar=False, enable_model_summary=False)
trainer.fit(Module(), DataLoader(samples, BATCH, shuffle=True), DataLoader(samples[:1]))
report(best.best_model_score, torch.load(best.best_model_path)["state_dict"]["model.weight"], trainer.global_step)
