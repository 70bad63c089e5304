"""Writes the data and the two tiny models of the unchanged programs. Neither model has dropout."""

import json
import random
from pathlib import Path

import tokenizers
import torch
import transformers

random.seed(0)
torch.manual_seed(0)
words = tokenizers.Tokenizer(tokenizers.models.WordLevel({f"w{number}": number for number in range(32)}, "w0"))
words.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=words, eos_token="w0", pad_token="w31", model_max_length=32)
sizes = dict(vocab_size=32, hidden_size=32, num_hidden_layers=1, num_attention_heads=2, intermediate_size=64, max_position_embeddings=32)
sizes |= dict(pad_token_id=31, eos_token_id=0, initializer_range=0.1)
models = {
    "llama": transformers.LlamaForCausalLM(transformers.LlamaConfig(**sizes)),
    "bert": transformers.BertModel(transformers.BertConfig(**sizes, hidden_dropout_prob=0, attention_probs_dropout_prob=0)),
}
for name, model in models.items():
    model.save_pretrained(name)
    tokenizer.save_pretrained(name)

Path("texts").mkdir()
for split, count in [("train", 230), ("test", 20)]:
    starts = [random.randint(1, 18) for _ in range(count)]
    rows = [{"text": " ".join(f"w{start + i}" for i in range(random.randint(5, 12))), "label": str(start > 9)} for start in starts]
    Path(f"texts/{split}.json").write_text("".join(json.dumps(row) + "\n" for row in rows))
