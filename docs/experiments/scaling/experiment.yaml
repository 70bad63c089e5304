name: scaling
title: "Strong and weak scaling of allreduce, simulated"
question: "How does throughput grow from 1 to 32 trainers when the total batch
  size stays at 256 (strong scaling), and when each trainer keeps a batch size
  of 32 (weak scaling)? How much does the larger total batch raise the loss
  after the same number of samples?"
mode: simulated
model: mlp?hidden=64
data: digits?train=4000&test=1000
trainers: 1
batch: 32
samples: 16384
strategies:
  - label: strong, 1
    strategy: allreduce
    options: {}
    trainers: 1
    batch: 256
  - label: strong, 2
    strategy: allreduce
    options: {}
    trainers: 2
    batch: 128
  - label: strong, 4
    strategy: allreduce
    options: {}
    trainers: 4
    batch: 64
  - label: strong, 8
    strategy: allreduce
    options: {}
    trainers: 8
    batch: 32
  - label: strong, 16
    strategy: allreduce
    options: {}
    trainers: 16
    batch: 16
  - label: strong, 32
    strategy: allreduce
    options: {}
    trainers: 32
    batch: 8
  - label: weak, 1
    strategy: allreduce
    options: {}
    trainers: 1
    batch: 32
  - label: weak, 2
    strategy: allreduce
    options: {}
    trainers: 2
    batch: 32
  - label: weak, 4
    strategy: allreduce
    options: {}
    trainers: 4
    batch: 32
  - label: weak, 8
    strategy: allreduce
    options: {}
    trainers: 8
    batch: 32
  - label: weak, 16
    strategy: allreduce
    options: {}
    trainers: 16
    batch: 32
  - label: weak, 32
    strategy: allreduce
    options: {}
    trainers: 32
    batch: 32
delays:
  - constant
seeds:
  - 1
  - 2
  - 3
  - 4
  - 5
lr: 0.05
optimizer:
  name: sgd
  momentum: 0.9
tune: false
grid:
  - 0.02
  - 0.05
  - 0.1
  - 0.2
tuneSeeds:
  - 1001
  - 1002
  - 1003
network: 10gbe
computeMs: 12
target:
  loss: 1
evaluations: 16
