name: bitfusion
title: One process, two synchronous trainers, and two asynchronous trainers
question: >-
  Bitfusion compared single-process, synchronous and asynchronous training by images per second and by the time to a fixed accuracy,
  averaged over ten runs. How much do two synchronous or asynchronous trainers gain over one trainer here? No variant uses momentum.
model: mlp?hidden=32
data: fashion-mnist
trainers: 2
batch: 32
samples: 24000
strategies:
  - { strategy: allreduce, label: one process, trainers: 1 }
  - { strategy: allreduce, label: synchronous pair }
  # Each trainer owns half of the parameters, and applies every gradient as it arrives.
  - { strategy: softsync, label: asynchronous pair, options: { n: 0, momentum: 0 } }
seeds: 10
lr: 0.1
optimizer: { name: sgd }
metric: time
tune: true
grid: [0.05, 0.071, 0.1, 0.14, 0.2]
tuneSeeds: [1001, 1002, 1003]
network: 10gbe
computeMs: 25
target: { accuracy: 0.78 }
evaluations: 24
testSamples: 2000
