# Workers restart from a checkpoint after each change. They keep the global batch, and continue in the middle of the epoch.
import tempfile

import ray.train.torch
import task
import torch
from torch.utils.data import DataLoader


def train() -> None:
    rank, workers = ray.train.get_context().get_world_rank(), ray.train.get_context().get_world_size()
    model = ray.train.torch.prepare_model(task.Model())
    optimizer = task.SGD(model.parameters(), lr=0.02, momentum=0.9)
    dataset, step = task.dataset(), 0
    if checkpoint := ray.train.get_checkpoint():
        with checkpoint.as_directory() as folder:
            model_state, optimizer_state, step = task.load_checkpoint(f"{folder}/state.pt")
        model.load_state_dict(model_state)
        optimizer.load_state_dict(optimizer_state)

    for _epoch in range(step * task.BATCH_SIZE // len(dataset), task.EPOCHS):
        own = range(step * task.BATCH_SIZE % len(dataset) + rank, len(dataset), workers)
        loader = DataLoader(dataset, batch_size=task.BATCH_SIZE // workers, sampler=own)
        for x, y in loader:
            optimizer.zero_grad()
            task.loss(model(x), y).backward()
            optimizer.step()
            step += 1
            if step % task.CHECKPOINT_EVERY == 0:
                with tempfile.TemporaryDirectory() as folder:
                    torch.save((model.state_dict(), optimizer.state_dict(), step), f"{folder}/state.pt")
                    ray.train.report({}, checkpoint=ray.train.Checkpoint.from_directory(folder) if rank == 0 else None)


scaling = ray.train.ScalingConfig(num_workers=(task.NODES - 1, task.NODES), elastic_resize_monitor_interval_s=5)
run = ray.train.RunConfig(storage_path=str(task.SHARED_FOLDER), failure_config=ray.train.FailureConfig(max_failures=-1))
ray.train.torch.TorchTrainer(train, scaling_config=scaling, run_config=run).fit()
