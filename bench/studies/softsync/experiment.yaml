name: softsync
title: 'n-softsync with 30 trainers: staleness-aware and fixed learning rates'
question: >-
  Zhang et al. 2015 (arXiv 1511.05950) found that with 30 trainers, 15-softsync and 30-softsync stay at chance accuracy with a fixed
  learning rate, and that dividing the learning rate by the staleness lets every n match the accuracy of synchronous training. Does this
  hold here, at a configured learning rate that suits the synchronous baseline? Does it still hold when each variant gets its own rate? No
  variant uses momentum.
model: mlp?hidden=32
data: fashion-mnist
trainers: 30
batch: 4
samples: 14400
strategies:
  - { strategy: allreduce, label: synchronous }
  - { strategy: softsync, label: n = 1 by staleness, options: { n: 1, rule: stale, momentum: 0, shards: 4 } }
  - { strategy: softsync, label: n = 1 fixed, options: { n: 1, rule: fixed, momentum: 0, shards: 4 } }
  - { strategy: softsync, label: n = 15 by staleness, options: { n: 15, rule: stale, momentum: 0, shards: 4 } }
  - { strategy: softsync, label: n = 15 fixed, options: { n: 15, rule: fixed, momentum: 0, shards: 4 } }
  - { strategy: softsync, label: n = 30 by staleness, options: { n: 30, rule: stale, momentum: 0, shards: 4 } }
  - { strategy: softsync, label: n = 30 fixed, options: { n: 30, rule: fixed, momentum: 0, shards: 4 } }
delays: [lognormal:0.2]
seeds: 5
lr: 0.2
optimizer: { name: sgd }
metric: accuracy
tune: true
grid: [0.0074, 0.022, 0.067, 0.2, 0.6]
tuneSeeds: [1001]
network: 10gbe
computeMs: 10
target: { loss: 0.8 }
evaluations: 12
testSamples: 2000
