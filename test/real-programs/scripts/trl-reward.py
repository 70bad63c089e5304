import tiny
import transformers
from datasets import Dataset
from trl import RewardConfig, RewardTrainer

transformers.set_seed(0)
data = Dataset.from_dict({"chosen": tiny.texts(1), "rejected": tiny.texts(2)})
trainer = RewardTrainer("llama", args=RewardConfig(**tiny.ARGUMENTS, logging_steps=1), train_dataset=data)
trainer.train()
trainer.save_model()
trainer.save_state()
