import zlib

import tiny
import torch
import transformers
from datasets import Dataset
from trl import GRPOConfig, GRPOTrainer

model = transformers.AutoModelForCausalLM.from_pretrained("llama")
sample = model.generate


def generate(input_ids, attention_mask, **options):
    """No job draws the numbers of one process, so those of a completion follow from its prompt and its place in the group."""
    rows = []
    for index, (ids, mask) in enumerate(zip(input_ids, attention_mask, strict=True)):
        with torch.random.fork_rng():
            torch.manual_seed(zlib.crc32(bytes(ids[mask > 0].tolist())) + index % 4)
            rows.append(sample(input_ids=ids[None], attention_mask=mask[None], **options)[0])
    return torch.nn.utils.rnn.pad_sequence(rows, batch_first=True)


def animals(completions, **_):
    return [float(sum(word in ("cat", "dog", "bird") for word in text.split())) for text in completions]


model.generate = generate
arguments = GRPOConfig(**tiny.ARGUMENTS, per_device_train_batch_size=16, num_generations=4, max_completion_length=4, logging_steps=2)
trainer = GRPOTrainer(model, animals, arguments, train_dataset=Dataset.from_dict({"prompt": tiny.texts(count=32)}))
trainer.train()
trainer.save_model()
trainer.save_state()
