import tiny
import transformers
from adapters import AdapterTrainer, AutoAdapterModel
from datasets import Dataset

transformers.set_seed(0)
tokenizer = transformers.AutoTokenizer.from_pretrained("bert")
data = Dataset.from_dict(tiny.labelled()).map(lambda row: tokenizer(row["text"], padding="max_length", max_length=12))
data = data.rename_column("label", "labels")
model = AutoAdapterModel.from_pretrained("bert")
model.add_adapter("cats", config="seq_bn[reduction_factor=2]")
model.add_classification_head("cats", num_labels=2)
model.train_adapter("cats")
trainer = AdapterTrainer(model=model, args=transformers.TrainingArguments(**tiny.ARGUMENTS), train_dataset=data, eval_dataset=data)
trainer.train()
trainer.evaluate()
model.save_adapter("out", "cats")
