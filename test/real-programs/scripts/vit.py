import tiny
import torch
import transformers

transformers.set_seed(0)
data = [{"pixel_values": image, "label": int(image.mean() > 0)} for image in torch.randn(64, 3, 16, 16)]
trainer = transformers.Trainer(
    transformers.ViTForImageClassification(transformers.ViTConfig(image_size=16, patch_size=4, **tiny.SIZES)),
    transformers.TrainingArguments(**tiny.ARGUMENTS, eval_strategy="epoch", save_strategy="epoch", load_best_model_at_end=True),
    train_dataset=data,
    eval_dataset=data,
    compute_metrics=lambda result: {"accuracy": (result.predictions.argmax(1) == result.label_ids).mean()},
)
trainer.train()
trainer.save_model()
