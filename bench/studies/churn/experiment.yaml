# `mesh compare` simulates this experiment, which tunes the learning rates. `npm run studies -- churn` then repeats it with real nodes.
name: churn
title: Synchronous and asynchronous training under churn, with real nodes on delayed links
question: >-
  Four real nodes are 40 ms of round-trip time apart, on links of 100 Mbit/s. How long do allreduce, local SGD and asynchronous gossip
  take to reach the same test loss, and how much longer when a node crashes every 8 seconds?
model: mlp?hidden=32
data: fashion-mnist
trainers: 4
batch: 64
samples: 60000
baselines: false
strategies:
  # Recursive doubling needs the fewest round trips, which matters most for a model this small.
  - { strategy: allreduce, label: allreduce, options: { algorithm: recursive-doubling } }
  - { strategy: local-sgd, label: local SGD, options: { h: 8, algorithm: recursive-doubling } }
  - gossip
seeds: 3
lr: 0.05
metric: time
tune: true
grid: [0.035, 0.05, 0.071, 0.1, 0.14]
tuneSeeds: [1001, 1002]
network: 20ms/0.1gbps
computeMs: 60
# The target is low enough that every strategy goes through a crash and a rejoin before it gets there.
target: { loss: 0.5 }
evaluations: 20
testSamples: 2000
