import tiny
import transformers
from datasets import Dataset
from span_marker import SpanMarkerModel, Trainer

transformers.set_seed(0)
sentences = [text.split() for text in tiny.texts()]
data = Dataset.from_dict({"tokens": sentences, "ner_tags": [[int(word == "cat") for word in words] for words in sentences]})
model = SpanMarkerModel.from_pretrained("bert", labels=["O", "animal"], model_max_length=32, marker_max_length=32, entity_max_length=3)
trainer = Trainer(model=model, args=transformers.TrainingArguments(**tiny.ARGUMENTS), train_dataset=data)
trainer.train()
trainer.save_model("out")
