import tiny
from datasets import Dataset
from trl import DPOConfig, DPOTrainer

data = Dataset.from_dict({"prompt": [text + " " for text in tiny.texts()], "chosen": tiny.texts(1), "rejected": tiny.texts(2)})
trainer = DPOTrainer("llama", args=DPOConfig(**tiny.ARGUMENTS), train_dataset=data)
trainer.train()
trainer.save_model()
