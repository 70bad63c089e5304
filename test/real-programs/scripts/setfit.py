import tiny
from datasets import Dataset
from setfit import SetFitModel, Trainer, TrainingArguments

data = Dataset.from_dict(tiny.labelled())
model = SetFitModel.from_pretrained("bert")
arguments = TrainingArguments(batch_size=16, num_epochs=2, num_iterations=1, body_learning_rate=1e-3, report_to="none")
Trainer(model=model, args=arguments, train_dataset=data).train()
model.save_pretrained("out")
