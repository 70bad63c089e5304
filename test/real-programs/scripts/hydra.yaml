hydra:
  run:
    dir: logs/${now:%Y-%m-%d_%H-%M-%S}
batch_size: 16
optimizer:
  _target_: torch.optim.SGD
  _partial_: true
  lr: 0.1
trainer:
  _target_: lightning.Trainer
  default_root_dir: ${hydra:runtime.output_dir}
  accelerator: cpu
  devices: 1
  sync_batchnorm: true
  max_epochs: 2
  callbacks:
    - _target_: lightning.pytorch.callbacks.ModelCheckpoint
      dirpath: ${hydra:runtime.output_dir}/checkpoints
      monitor: val/loss
    - _target_: lightning.pytorch.callbacks.EarlyStopping
      monitor: val/loss
    - _target_: lightning.pytorch.callbacks.RichProgressBar
