name: softsync
title: "n-softsync with 30 trainers: staleness-aware and fixed learning rates"
question: "Zhang et al. 2015 (arXiv 1511.05950) found that with 30 trainers,
  15-softsync and 30-softsync stay at chance accuracy with a fixed learning
  rate, and that dividing the learning rate by the staleness lets every n match
  the accuracy of synchronous training. Does this hold here, at a learning rate
  that suits the synchronous baseline? No variant uses momentum, because
  momentum on gradients that are one update old would require a tenth of the
  learning rate."
mode: simulated
model: mlp?hidden=64
data: digits?train=4000&test=1000
trainers: 30
batch: 4
samples: 12000
strategies:
  - label: synchronous
    strategy: allreduce
    options: {}
  - label: n = 1, by staleness
    strategy: softsync
    options:
      n: 1
      rule: stale
      momentum: 0
      shards: 4
  - label: n = 1, fixed
    strategy: softsync
    options:
      n: 1
      rule: fixed
      momentum: 0
      shards: 4
  - label: n = 15, by staleness
    strategy: softsync
    options:
      n: 15
      rule: stale
      momentum: 0
      shards: 4
  - label: n = 15, fixed
    strategy: softsync
    options:
      n: 15
      rule: fixed
      momentum: 0
      shards: 4
  - label: n = 30, by staleness
    strategy: softsync
    options:
      n: 30
      rule: stale
      momentum: 0
      shards: 4
  - label: n = 30, fixed
    strategy: softsync
    options:
      n: 30
      rule: fixed
      momentum: 0
      shards: 4
delays:
  - lognormal:0.2
seeds:
  - 1
  - 2
  - 3
  - 4
  - 5
lr: 0.2
optimizer:
  name: sgd
tune: false
grid:
  - 0.05
  - 0.1
  - 0.2
  - 0.4
tuneSeeds:
  - 1001
  - 1002
  - 1003
network: 10gbe
computeMs: 10
target:
  loss: 1.2
evaluations: 12
