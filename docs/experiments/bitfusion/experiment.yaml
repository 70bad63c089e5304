name: bitfusion
title: "One process, two synchronous trainers, two asynchronous ones"
question: "Bitfusion compared single-process, synchronous and asynchronous
  training by images per second and by the time to a fixed accuracy, averaged
  over ten runs. How much do two synchronous or asynchronous trainers gain over
  one trainer here, on synthetic 32 × 32 colour images of shapes? No variant
  uses momentum, so stale gradients are the only difference between the two
  kinds."
mode: simulated
model: lenet
data: shapes32?train=2400&test=200
trainers: 2
batch: 32
samples: 9600
strategies:
  - label: one process
    strategy: allreduce
    options: {}
    trainers: 1
  - label: two, synchronous
    strategy: allreduce
    options: {}
  - label: two, asynchronous shards
    strategy: softsync
    options:
      n: 0
      momentum: 0
delays:
  - constant
seeds:
  - 1
  - 2
  - 3
  - 4
  - 5
  - 6
  - 7
  - 8
  - 9
  - 10
lr: 0.05
optimizer:
  name: sgd
  clipNorm: 2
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
computeMs: 25
target:
  accuracy: 0.6
evaluations: 24
