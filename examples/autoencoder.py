"""A denoising and a variational autoencoder for Fashion-MNIST. See docs/train/examples.md.

mesh train autoencoder.py --trainers 2 --out runs/denoising -- denoising /usr/share/datasets/fashion-mnist
"""

import argparse
import gzip
import struct
import zlib
from pathlib import Path

import torch
from PIL import Image
from torch import Tensor, nn
from torch.nn.functional import binary_cross_entropy_with_logits, mse_loss
from torch.utils.data import DataLoader

import gradmesh

SIDE = 28
PIXELS = SIDE * SIDE


def layers(inputs: int, outputs: int) -> nn.Module:
    return nn.Sequential(nn.Linear(inputs, 256), nn.ReLU(), nn.Linear(256, outputs))


class Denoising(nn.Module):
    """Restores an image from a noisy copy (Vincent et al. 2008). Calling it returns the mean squared error."""

    def __init__(self) -> None:
        super().__init__()
        self.encoder, self.decoder = layers(PIXELS, 64), layers(64, PIXELS)

    def corrupt(self, images: Tensor) -> Tensor:
        return (images + 0.4 * torch.randn_like(images)).clamp(0, 1)

    def restore(self, noisy: Tensor) -> Tensor:
        return self.decoder(self.encoder(noisy - 0.5)).sigmoid()

    def forward(self, images: Tensor) -> Tensor:
        return mse_loss(self.restore(self.corrupt(images)), images)

    def illustrate(self, images: Tensor) -> list[Tensor]:
        noisy = self.corrupt(images)
        return [images, noisy, self.restore(noisy)]


class Variational(nn.Module):
    """Learns to draw new images (Kingma and Welling, arXiv 1312.6114). Calling it returns the negative ELBO in nats per image."""

    LATENT = 16

    def __init__(self) -> None:
        super().__init__()
        self.encoder, self.decoder = layers(PIXELS, 2 * self.LATENT), layers(self.LATENT, PIXELS)

    def encode(self, images: Tensor) -> tuple[Tensor, ...]:
        """Returns the mean and the logarithm of the variance of each image's code."""
        return self.encoder(images - 0.5).chunk(2, dim=1)

    def restore(self, images: Tensor) -> Tensor:
        return self.decoder(self.encode(images)[0]).sigmoid()

    def sample(self, count: int) -> Tensor:
        return self.decoder(torch.randn(count, self.LATENT)).sigmoid()

    def forward(self, images: Tensor) -> Tensor:
        mean, log_variance = self.encode(images)
        codes = mean + (log_variance / 2).exp() * torch.randn_like(mean)
        reconstruction = binary_cross_entropy_with_logits(self.decoder(codes), images, reduction="sum")
        divergence = (mean**2 + log_variance.exp() - 1 - log_variance).sum() / 2
        return (reconstruction + divergence) / len(images)

    def illustrate(self, images: Tensor) -> list[Tensor]:
        return [images, self.restore(images), self.sample(len(images))]


def read_images(path: Path) -> Tensor:
    """Reads a compressed IDX file, and returns a row of pixels between 0 and 1 for each image."""
    data = gzip.decompress(path.read_bytes())
    count = (len(data) - 16) // PIXELS
    if count < 1 or data[:16] != struct.pack(">4I", 0x803, count, SIDE, SIDE):
        raise ValueError(f"{path.name} is not an IDX file with images of {SIDE} by {SIDE} pixels")
    return torch.frombuffer(bytearray(data), dtype=torch.uint8, offset=16, count=count * PIXELS).view(count, PIXELS) / 255


def main() -> None:
    kinds = {"denoising": Denoising, "variational": Variational}
    parser = argparse.ArgumentParser()
    parser.add_argument("kind", choices=kinds)
    parser.add_argument("folder", type=Path, help="the folder with the files of Fashion-MNIST or MNIST")
    parser.add_argument("--epochs", type=int, default=3)
    args = parser.parse_args()
    torch.manual_seed(1)
    try:
        train, test = (read_images(args.folder / f"{split}-images-idx3-ubyte.gz") for split in ("train", "t10k"))
    except (OSError, EOFError, ValueError, zlib.error) as error:
        parser.error(f"cannot read the images in {args.folder}: {error}")

    model = kinds[args.kind]()
    optimizer = torch.optim.Adam(model.parameters(), 0.002)
    loader = DataLoader(train, batch_size=256, shuffle=True)

    job = gradmesh.attach(model, optimizer)
    for epoch in job.epochs(args.epochs):
        for step in job.steps(loader):
            for images in step:
                model(images).backward()
            optimizer.step()
            optimizer.zero_grad()
        if job.is_main:
            with torch.no_grad():
                test_loss = model(test).item()
            job.log({"test_loss": test_loss})
            print(f"epoch {epoch + 1}: the test loss is {test_loss:.4g}")

    rows = torch.stack(model.illustrate(test[:12])).detach()
    picture = rows.view(len(rows), -1, SIDE, SIDE).transpose(1, 2).reshape(len(rows) * SIDE, -1)
    Image.fromarray((255 * picture).byte().numpy()).save(f"{job.output_dir}/images.png")


if __name__ == "__main__":
    main()
