name: scaling
title: Strong and weak scaling of allreduce
question: >-
  How does throughput grow from 1 to 32 trainers when the total batch size stays at 256 (strong scaling), and when each trainer keeps a
  batch size of 32 (weak scaling)? How much sooner is the same test loss reached? Every run makes about 120 updates, so a weak-scaling run
  with more trainers sees more samples.
model: mlp?hidden=32
data: fashion-mnist
trainers: 1
batch: 32
samples: 30720
strategies:
  - { strategy: allreduce, label: 'strong, 1', trainers: 1, batch: 256 }
  - { strategy: allreduce, label: 'strong, 2', trainers: 2, batch: 128 }
  - { strategy: allreduce, label: 'strong, 4', trainers: 4, batch: 64 }
  - { strategy: allreduce, label: 'strong, 8', trainers: 8, batch: 32 }
  - { strategy: allreduce, label: 'strong, 16', trainers: 16, batch: 16 }
  - { strategy: allreduce, label: 'strong, 32', trainers: 32, batch: 8 }
  # The configured learning rate grows with the square root of the total batch size.
  - { strategy: allreduce, label: 'weak, 1', trainers: 1, samples: 3840, lr: 0.018 }
  - { strategy: allreduce, label: 'weak, 2', trainers: 2, samples: 7680, lr: 0.025 }
  - { strategy: allreduce, label: 'weak, 4', trainers: 4, samples: 15360, lr: 0.035 }
  - { strategy: allreduce, label: 'weak, 8', trainers: 8, samples: 30720, lr: 0.05 }
  - { strategy: allreduce, label: 'weak, 16', trainers: 16, samples: 61440, lr: 0.071 }
  - { strategy: allreduce, label: 'weak, 32', trainers: 32, samples: 122880, lr: 0.1 }
seeds: 5
lr: 0.05
metric: time
tune: true
grid: [0.025, 0.05, 0.1]
tuneSeeds: [1001, 1002]
network: 10gbe
computeMs: 12
target: { loss: 0.8 }
evaluations: 24
testSamples: 2000
