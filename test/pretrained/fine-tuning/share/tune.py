"""Fine-tunes MiniLM to find spam. With the path of a result, it trains with stock PyTorch instead, and compares the two."""

import json
import sys
import time
from pathlib import Path

import torch
from transformers import AutoModelForSequenceClassification, AutoTokenizer

NAME = "sentence-transformers/all-MiniLM-L6-v2"

torch.manual_seed(0)
tokenizer = AutoTokenizer.from_pretrained(NAME)
model = AutoModelForSequenceClassification.from_pretrained(NAME, hidden_dropout_prob=0.0, attention_probs_dropout_prob=0.0).train()
model.bert.embeddings.requires_grad_(False)
optimizer = torch.optim.AdamW([parameter for parameter in model.parameters() if parameter.requires_grad], lr=1e-4, eps=1e-6)


def collate(paths: list[Path]) -> dict[str, torch.Tensor]:
    texts = [path.read_text(errors="replace").partition("\n\n")[2][:1000] for path in paths]
    tokens = tokenizer(texts, truncation=True, max_length=32, padding="max_length", return_tensors="pt")
    return {**tokens, "labels": torch.tensor([int(path.parent.name == "spam") for path in paths])}


messages = [path for kind in ("ham", "spam") for path in sorted(Path("../mail", kind).glob("*.txt"))[:480]]
loader = torch.utils.data.DataLoader(messages[::3], 8, shuffle=True, collate_fn=collate, generator=torch.Generator().manual_seed(1))


def train_on_mesh() -> None:
    import gradmesh

    job = gradmesh.attach(model, optimizer)
    for _ in job.epochs(1):
        for step in job.steps(loader):
            for batch in step:
                model(**batch).loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            # The job must last until the test has added its last host.
            if Path("~/slow").expanduser().exists():
                time.sleep(4)
    torch.save(model.state_dict(), f"{job.output_dir}/model.pt")


def compare_with_stock(result: str) -> None:
    def weights() -> torch.Tensor:
        return torch.nn.utils.parameters_to_vector(model.parameters()).detach()

    initial = weights()
    for batch in loader:
        model(**batch).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    expected = weights()
    model.load_state_dict(torch.load(result))
    held_out = collate(messages[1::6])
    with torch.no_grad():
        accuracy = (model(**held_out).logits.argmax(1) == held_out["labels"]).float().mean()
    error = (weights() - expected).norm() / (expected - initial).norm()
    print(json.dumps({"error": error.item(), "accuracy": accuracy.item()}))


if len(sys.argv) > 1:
    compare_with_stock(sys.argv[1])
else:
    train_on_mesh()
