"""Word2Vec (skip-gram with negative sampling) and Doc2Vec (distributed bag of words). See docs/train/examples.md.

mesh train word2vec.py --trainers 2 --out runs/words -- corpus.txt

The corpus has one document on each line. gensim's `KeyedVectors.load_word2vec_format` reads the results.
The methods are those of Mikolov et al. 2013 (arXiv 1310.4546) and of Le and Mikolov 2014 (arXiv 1405.4053).
"""

import argparse
import re
from collections import Counter
from collections.abc import Iterable
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn.functional import logsigmoid
from torch.utils.data import DataLoader

import gradmesh

NEGATIVES = 5
# Words that make up more than this share of the corpus are left out at random.
SUBSAMPLING = 1e-4
# This many pairs share their negative samples, which turns many lookups into one product of matrices.
GROUP = 16

parser = argparse.ArgumentParser()
parser.add_argument("corpus", type=Path, help="a UTF-8 text file with one document on each line")
parser.add_argument("--documents", action="store_true", help="also learn a vector for each line")
parser.add_argument("--size", type=int, default=48, help="the length of a vector")
parser.add_argument("--window", type=int, default=5, help="the largest distance between a word and its context")
parser.add_argument("--min-count", type=int, default=5, help="rarer words are left out")
parser.add_argument("--epochs", type=int, default=3)
parser.add_argument("--batch", type=int, default=1024, help="the lines in a step, each of which exchanges all vectors")
parser.add_argument("--lr", type=float, default=0.1, help="the first learning rate for each pair of words")
args = parser.parse_args()
torch.manual_seed(1)
if min(args.size, args.window, args.min_count, args.epochs, args.batch, args.lr) <= 0:
    parser.error("--size, --window, --min-count, --epochs, --batch and --lr must be above 0")

try:
    with args.corpus.open(encoding="utf-8") as file:
        texts = [re.findall(r"\w+", line.lower()) for line in file]
except (OSError, UnicodeDecodeError) as error:
    parser.error(f"cannot read {args.corpus} as UTF-8 text: {error}")
counts = {word: n for word, n in Counter(word for text in texts for word in text).most_common() if n >= args.min_count}
if len(counts) < 2:
    parser.error(f"fewer than two words occur {args.min_count} times in {args.corpus}; use more text, or lower --min-count")
ids = {word: index for index, word in enumerate(counts)}
lines = [(number, [ids[word] for word in text if word in ids]) for number, text in enumerate(texts)]
lines = [(number, words) for number, words in lines if words]

shares = torch.tensor(list(counts.values())) / sum(counts.values())
keep_probability = (SUBSAMPLING / shares).sqrt() + SUBSAMPLING / shares
noise_weights = shares**0.75


def collate(batch: list[tuple[int, list[int]]]) -> Tensor:
    """Returns a row (line number, word) for each word of the lines."""
    return torch.stack([torch.tensor([n for n, words in batch for _ in words]), torch.tensor([w for _, words in batch for w in words])], 1)


def draw_pairs(batch: Tensor) -> tuple[Tensor, Tensor]:
    """Returns rows of the input vectors, and the word that each must predict. The rows of documents follow those of words."""
    numbers, words = batch[torch.rand(len(batch)) < keep_probability[batch[:, 1]]].T
    reach = torch.randint(1, args.window + 1, words.shape)
    sources, targets = ([len(counts) + numbers], [words]) if args.documents else ([], [])
    for distance in range(1, args.window + 1):
        is_near = (numbers[:-distance] == numbers[distance:]) & (reach[distance:] >= distance)
        left, right = words[:-distance][is_near], words[distance:][is_near]
        sources += [left, right]
        targets += [right, left]
    # In their own order, the pairs of a document would all get the same negative samples.
    order = torch.randperm(sum(map(len, sources)))
    return torch.cat(sources)[order], torch.cat(targets)[order]


class Vectors(nn.Module):
    def __init__(self, rows: int) -> None:
        super().__init__()
        self.inputs = nn.Parameter((torch.rand(rows, args.size) - 0.5) / args.size)
        self.outputs = nn.Parameter(torch.zeros(len(counts), args.size))

    def forward(self, sources: Tensor, targets: Tensor) -> Tensor:
        """Returns the summed loss of telling each target from random words."""
        groups = len(sources) // GROUP + 1
        noise = torch.multinomial(noise_weights, groups * NEGATIVES, replacement=True)
        padded = torch.cat([sources, sources.new_zeros(groups * GROUP - len(sources))])
        inputs = self.inputs.index_select(0, padded)
        positive = (inputs[: len(sources)] * self.outputs.index_select(0, targets)).sum(1)
        negative = inputs.view(groups, GROUP, -1) @ self.outputs.index_select(0, noise).view(groups, NEGATIVES, -1).mT
        return -(logsigmoid(positive) + logsigmoid(-negative).sum(2).flatten()[: len(sources)]).sum()


def save(path: str, rows: Iterable[tuple[object, Tensor]]) -> None:
    """Writes the text format of the original word2vec program."""
    written = [f"{key} {' '.join(f'{value:.5g}' for value in vector.tolist())}\n" for key, vector in rows]
    Path(path).write_text(f"{len(written)} {args.size}\n{''.join(written)}", encoding="utf-8")


model = Vectors(len(counts) + (len(texts) if args.documents else 0))
# Plain SGD would diverge, because a frequent word has thousands of pairs in a batch. With these values, Adagrad starts as SGD on the
# batch's summed loss, and slows down for each word as its gradients add up.
optimizer = torch.optim.Adagrad(model.parameters(), 3 * args.lr, initial_accumulator_value=(3 / args.batch) ** 2, fused=True)
loader = DataLoader(lines, args.batch, shuffle=True, collate_fn=collate)

job = gradmesh.attach(model, optimizer)
for _epoch in job.epochs(args.epochs):
    for step in job.steps(loader):
        for batch in step:
            # The weight is this trainer's number of lines.
            (model(*draw_pairs(batch)) / step.weight).backward()
        optimizer.step()
        optimizer.zero_grad()

vectors = model.inputs.detach()
save(f"{job.output_dir}/words.txt", zip(counts, vectors[: len(counts)], strict=True))
if args.documents:
    save(f"{job.output_dir}/documents.txt", ((number, vectors[len(counts) + number]) for number, _ in lines))
print(f"{len(counts)} words have vectors; {len(texts) - len(lines)} of {len(texts)} lines have none of them and were left out")
