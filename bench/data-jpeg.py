"""Prints the images per CPU second of PyTorch's DataLoader with torchvision's ImageNet training transforms on the folder argv[1]."""

import sys
import time

import torch
from torchvision import datasets, transforms

torch.set_num_threads(1)
steps = [
    transforms.RandomResizedCrop(224),
    transforms.RandomHorizontalFlip(),
    transforms.ToTensor(),
    transforms.Normalize([0.485, 0.456, 0.406], [0.229, 0.224, 0.225]),
]
images = datasets.ImageFolder(sys.argv[1], transforms.Compose(steps))
# Without worker processes, all the work counts towards this process, and no batch is copied between processes.
loader = torch.utils.data.DataLoader(images, batch_size=int(sys.argv[2]), shuffle=True, num_workers=0)
epochs = int(sys.argv[3])
for _ in loader:
    pass
started = time.process_time()
count = sum(len(labels) for _ in range(epochs) for _, labels in loader)
print(count / (time.process_time() - started))
