"""All of the pretrained GPT-2, with a few sentences to learn. It has no dropout, so that every split gives the same losses."""

import transformers

NAME = "openai-community/gpt2"
COLORS = ["red", "green", "blue", "white", "black", "brown"]
tokenizer = transformers.AutoTokenizer.from_pretrained(NAME)


def build():
    return transformers.AutoModelForCausalLM.from_pretrained(NAME, resid_pdrop=0, embd_pdrop=0, attn_pdrop=0)


def train_dataset():
    rows = tokenizer([f"The {color} mesh has no driver." for color in COLORS], return_tensors="pt").input_ids
    return [{"input_ids": row, "labels": row} for row in rows]
