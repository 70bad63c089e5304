"""Writes image files, CIFAR pickles and the results that Pillow and torchvision give for them into the folder argv[1]."""

import json
import os
import pickle
import sys

import numpy as np
import torch
from PIL import Image, ImageOps
from torchvision import transforms
from torchvision.transforms import functional

os.chdir(sys.argv[1])
rng = np.random.default_rng(1)
expected = {"decoded": {}, "transformed": [], "jittered": [], "cifar": {}}


def record(array):
    array = np.asarray(array, dtype=np.float64)
    return {"shape": list(array.shape), "data": np.round(array, 5).ravel().tolist()}


def photo(height, width):
    """Returns a smooth colour image with some fine detail."""
    coarse = Image.fromarray(rng.integers(0, 256, (5, 6, 3), dtype=np.uint8)).resize((width, height), Image.BICUBIC)
    return Image.fromarray(np.clip(np.asarray(coarse) + rng.normal(0, 12, (height, width, 3)), 0, 255).astype(np.uint8))


def save(name, image, mode, **options):
    image.save(name, **options)
    opened = ImageOps.exif_transpose(Image.open(name))
    expected["decoded"][name] = record(np.atleast_3d(opened if mode is None else opened.convert(mode)))


colour = photo(21, 27)
grey = colour.convert("L")
alpha = colour.convert("RGBA")
alpha.putalpha(grey)
for extension in ["png", "bmp", "tif"]:
    save(f"colour.{extension}", colour, "RGB")
    save(f"grey.{extension}", grey, "L")
    save(f"palette.{extension}", colour.quantize(50), "RGB")
    save(f"alpha.{extension}", alpha, "RGB")
    save(f"bits.{extension}", grey.convert("1"), "L")
save("grey-alpha.png", alpha.convert("LA"), "L")
save("palette4.png", colour.quantize(9), "RGB", bits=4)
save("large.png", photo(260, 255), "RGB")
save("colour.ppm", colour, "RGB")
save("grey.pgm", grey, "L")
save("bits.pbm", grey.convert("1"), "L")
save("palette.gif", colour.quantize(50), "RGB")
save("colour.webp", colour, "RGB", lossless=True)
deep = Image.fromarray(rng.integers(0, 4096, (5, 7), dtype=np.uint16))
for name in ["deep.png", "deep.tif", "deep.pgm"]:
    save(name, deep, None)
save("float.tif", Image.fromarray(rng.normal(0, 3, (5, 7)).astype(np.float32)), None)
save("colour.jpg", colour, "RGB", quality=90)
save("progressive.jpg", colour, "RGB", quality=90, progressive=True)
save("grey.jpg", grey, "L", quality=90)
save("cmyk.jpg", colour.convert("CMYK"), "RGB", quality=90)
for orientation in range(1, 9):
    exif = Image.Exif()
    exif[0x0112] = orientation
    save(f"exif{orientation}.jpg", colour, "RGB", quality=90, exif=exif)
    save(f"exif{orientation}.png", colour, "RGB", exif=exif)

imagenet = transforms.Normalize([0.485, 0.456, 0.406], [0.229, 0.224, 0.225])
pipelines = {
    "resize=16&normalize=unit": [transforms.Resize(16)],
    "resize=80&crop=31x20&normalize=unit": [transforms.Resize(80), transforms.CenterCrop((31, 20))],
    "resize=9x70&normalize=unit": [transforms.Resize((9, 70))],
    "size=17&normalize=unit": [transforms.Resize(17), transforms.CenterCrop(17)],
    "crop=20&normalize=unit": [transforms.CenterCrop(20)],
    "crop=50x22&normalize=unit": [transforms.CenterCrop((50, 22))],
    "size=16&channels=1&normalize=unit": [transforms.Grayscale(), transforms.Resize(16), transforms.CenterCrop(16)],
    "augment=imagenet&size=28": [transforms.Resize(32), transforms.CenterCrop(28)],
}
for name, size in {"wide.png": (45, 67), "tall.png": (131, 39)}.items():
    image = photo(*size)
    image.save(name)
    for options, steps in pipelines.items():
        tensor = transforms.Compose([*steps, transforms.ToTensor()])(image)
        expected["transformed"].append({"name": name, "options": options, **record(imagenet(tensor) if "imagenet" in options else tensor)})

for change, amounts in {"brightness": [0.6, 1.4], "contrast": [0.6, 1.4], "saturation": [0.6, 1.4], "hue": [-0.3, 0.1]}.items():
    for amount in amounts:
        tensor = getattr(functional, f"adjust_{change}")(functional.to_tensor(colour), amount)
        expected["jittered"].append({"property": change, "amount": amount, **record(255 * torch.permute(tensor, (1, 2, 0)))})

pixels = rng.integers(0, 256, (3, 3072), dtype=np.uint8)
expected["cifar"] = record(pixels)
for protocol in range(2, 6):
    os.mkdir(f"cifar{protocol}")
    batch = {b"data": pixels, b"fine_labels": [99, 0, 7], b"coarse_labels": np.array([19, 1, 2]), b"filenames": [b"a", b"b", b"c"]}
    meta = {"fine_label_names": [f"fine {i}" for i in range(100)], "coarse_label_names": [f"coarse {i}" for i in range(20)]}
    for name, value in {"train": batch, "test": batch, "meta": meta}.items():
        with open(f"cifar{protocol}/{name}", "wb") as file:
            pickle.dump(value, file, protocol)

print(json.dumps(expected))
