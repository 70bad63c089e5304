"""Trains sentence embeddings with in-batch negatives, so that a cut batch would change the result."""

import datasets
import transformers
from sentence_transformers import SentenceTransformer, SentenceTransformerTrainer, SentenceTransformerTrainingArguments
from sentence_transformers.sentence_transformer.losses import MultipleNegativesRankingLoss

(arguments,) = transformers.HfArgumentParser(SentenceTransformerTrainingArguments).parse_args_into_dataclasses()
texts = [text.split() for text in datasets.load_dataset("texts")["train"]["text"]]
pairs = datasets.Dataset.from_list([{"anchor": " ".join(words[::2]), "positive": " ".join(words[1::2])} for words in texts])
model = SentenceTransformer("bert", device="cpu")
SentenceTransformerTrainer(model, arguments, train_dataset=pairs, loss=MultipleNegativesRankingLoss(model, scale=5)).train()
model.save_pretrained(arguments.output_dir)
