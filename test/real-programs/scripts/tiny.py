"""Tiny models without dropout, and texts for them. As a program, it writes the folders `bert` and `llama`, and `data/chats.json`."""

import json
import random
from pathlib import Path

import tokenizers
import transformers

WORDS = ["red", "green", "blue", "cat", "dog", "bird", "runs", "sleeps", "sings", "today", "often", "here"]
SPECIAL = {"pad_token": "[PAD]", "unk_token": "[UNK]", "cls_token": "[CLS]", "sep_token": "[SEP]", "mask_token": "[MASK]"}
VOCABULARY = [*SPECIAL.values(), *WORDS]
SIZES = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
ARGUMENTS = {"output_dir": "out", "num_train_epochs": 2, "learning_rate": 1e-3, "report_to": "none", "use_cpu": True, "bf16": False}


def texts(seed=0, count=64):
    generator = random.Random(seed)
    return [" ".join(generator.choices(WORDS, k=generator.randint(3, 8))) for _ in range(count)]


def labelled():
    return {"text": texts(), "label": [int("cat" in text) for text in texts()]}


def write_bert():
    config = transformers.BertConfig(vocab_size=len(VOCABULARY), hidden_dropout_prob=0.0, attention_probs_dropout_prob=0.0, **SIZES)
    transformers.BertModel(config).save_pretrained("bert")
    Path("bert/vocab.txt").write_text("\n".join(VOCABULARY))
    transformers.AutoTokenizer.from_pretrained("bert", model_max_length=64).save_pretrained("bert")


def write_llama():
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel({word: index for index, word in enumerate(VOCABULARY)}, "[UNK]"))
    words.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=words, bos_token="[CLS]", eos_token="[SEP]", pad_token="[PAD]")
    tokenizer.save_pretrained("llama")
    config = transformers.LlamaConfig(vocab_size=len(VOCABULARY), pad_token_id=0, bos_token_id=2, eos_token_id=3, **SIZES)
    transformers.LlamaForCausalLM(config).save_pretrained("llama")


def write_chats():
    chats = [{"instruction": question, "input": "", "output": answer} for question, answer in zip(texts(), texts(1), strict=True)]
    Path("data").mkdir()
    Path("data/chats.json").write_text(json.dumps(chats))
    Path("data/dataset_info.json").write_text(json.dumps({"chats": {"file_name": "chats.json"}}))


if __name__ == "__main__":
    transformers.set_seed(0)
    write_bert()
    write_llama()
    write_chats()
