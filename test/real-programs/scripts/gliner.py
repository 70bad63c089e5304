import tiny
import torch
from gliner import GLiNER


def example(text):
    """With `ner_labels`, the collator draws no random types."""
    words = text.split()
    entities = [[index, index, word] for index, word in enumerate(words) if word in ("cat", "dog")]
    return {"tokenized_text": words, "ner": entities, "ner_labels": ["cat", "dog"]}


torch.manual_seed(0)
data = [example(f"cat {text}") for text in tiny.texts()]
model = GLiNER.from_config({"model_name": "bert", "hidden_size": 16, "max_width": 3, "dropout": 0.0})
model.train_model(data, data[:16], max_steps=16, **tiny.ARGUMENTS)
model.save_pretrained("out")
torch.save(model.state_dict(), "weights.pt")
