# Workers restart from a checkpoint after each change. They keep the global batch, and continue in the middle of the epoch.
import task
import torch
import torch.distributed as dist
from torch.utils.data import DataLoader

dist.init_process_group("gloo", timeout=task.TIMEOUT)
model = torch.nn.parallel.DistributedDataParallel(task.Model(), bucket_cap_mb=task.BUCKET_MEGABYTES, init_sync=False)
optimizer = task.SGD(model.parameters(), lr=0.02, momentum=0.9)
dataset, step, checkpoint = task.dataset(), 0, task.SHARED_FOLDER / "checkpoint.pt"
if checkpoint.exists():
    model_state, optimizer_state, step = task.load_checkpoint(checkpoint)
    model.load_state_dict(model_state)
    optimizer.load_state_dict(optimizer_state)

for _epoch in range(step * task.BATCH_SIZE // len(dataset), task.EPOCHS):
    own = range(step * task.BATCH_SIZE % len(dataset) + dist.get_rank(), len(dataset), dist.get_world_size())
    loader = DataLoader(dataset, batch_size=task.BATCH_SIZE // dist.get_world_size(), sampler=own)
    for x, y in loader:
        optimizer.zero_grad()
        task.loss(model(x), y).backward()
        optimizer.step()
        step += 1
        if step % task.CHECKPOINT_EVERY == 0 and dist.get_rank() == 0:
            torch.save((model.state_dict(), optimizer.state_dict(), step), checkpoint.with_suffix(".partial"))
            checkpoint.with_suffix(".partial").replace(checkpoint)
