name: compression
title: "Allreduce with gradient compression at 1 Gbit/s"
question: "With four trainers on a 1 Gbit/s network, how much accuracy does each
  codec lose after the same number of samples, and how much traffic and time
  does it save? How much does error feedback help the sparse codecs?"
mode: simulated
model: mlp?hidden=64
data: digits?train=4000&test=1000
trainers: 4
batch: 16
samples: 12000
strategies:
  - label: plain
    strategy: allreduce
    options: {}
  - label: fp16
    strategy: allreduce
    options:
      codec: fp16
  - label: bf16
    strategy: allreduce
    options:
      codec: bf16
  - label: int8
    strategy: allreduce
    options:
      codec: int8
  - label: qsgd
    strategy: allreduce
    options:
      codec: qsgd
  - label: sign
    strategy: allreduce
    options:
      codec: sign
  - label: PowerSGD, rank 2
    strategy: allreduce
    options:
      codec: powersgd:2
  - label: top-k 1 %
    strategy: allreduce
    options:
      codec: top-k:0.01
  - label: top-k 1 %, no feedback
    strategy: allreduce
    options:
      codec: top-k:0.01
      error-feedback: false
  - label: threshold 0.1
    strategy: allreduce
    options:
      codec: threshold:0.1
  - label: adaptive threshold
    strategy: allreduce
    options:
      codec: adaptive-threshold:0.1
  - label: DGC 0.5 %
    strategy: allreduce
    options:
      codec: top-k:0.005
      momentum-correction: 0.9
      warm-up: 20
    optimizer:
      name: sgd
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
tune: true
grid:
  - 0.02
  - 0.05
  - 0.1
tuneSeeds:
  - 1001
  - 1002
  - 1003
network: lan
computeMs: 2
target:
  loss: 0.8
evaluations: 16
