from pathlib import Path

import torch

EPOCHS = 4


def is_allowed(epoch: int) -> bool:
    return Path(f"/tmp/allowed-{epoch}").exists()


def save_epoch(epoch: int, model: torch.nn.Module) -> None:
    Path("out").mkdir(exist_ok=True)
    torch.save(model.state_dict(), f"out/{epoch}.pt")
    with open("history.txt", "a") as file:
        file.write(f"epoch {epoch}\n")


def summarize() -> list[float]:
    """Returns the weights that were saved after each epoch."""
    return torch.cat([torch.load(f"out/{epoch}.pt")["weight"][0] for epoch in range(EPOCHS)]).tolist()
