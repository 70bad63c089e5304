import tiny
from datasets import Dataset
from trl import KTOConfig, KTOTrainer

completions = tiny.texts(1)
data = {"prompt": [text + " " for text in tiny.texts()], "completion": completions, "label": ["cat" in text for text in completions]}
# The warm-up keeps the loss's baseline, which couples the samples of a batch, at zero in the first steps.
args = KTOConfig(**{**tiny.ARGUMENTS, "learning_rate": 0.01}, beta=0.5, warmup_steps=4)
trainer = KTOTrainer("llama", args=args, train_dataset=Dataset.from_dict(data))
trainer.train()
trainer.save_model()
