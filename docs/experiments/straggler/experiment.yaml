name: straggler
title: "One straggler: synchronous and asynchronous training"
question: "How long does each strategy take to reach the same test loss when all
  8 trainers are equally fast, and when one of them is five times slower? How
  much accuracy is lost by not waiting for the straggler?"
mode: simulated
model: mlp?hidden=64
data: digits?train=4000&test=1000
trainers: 8
batch: 16
samples: 32000
strategies:
  - label: allreduce
    strategy: allreduce
    options: {}
  - label: local SGD, H = 8
    strategy: local-sgd
    options:
      h: 8
  - label: DiLoCo, H = 8, AdamW
    strategy: diloco
    options:
      h: 8
    lr: 0.004
    optimizer:
      name: adamw
      weightDecay: 0
  - label: AD-PSGD
    strategy: ad-psgd
    options: {}
  - label: SGP
    strategy: sgp
    options: {}
  - label: gossip
    strategy: gossip
    options: {}
delays:
  - constant
  - straggler:5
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
  - 0.2
tuneSeeds:
  - 1001
  - 1002
  - 1003
network: 10gbe
computeMs: 10
target:
  loss: 0.5
evaluations: 32
