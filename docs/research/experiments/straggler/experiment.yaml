name: straggler
title: 'One straggler: synchronous and asynchronous training'
question: >-
  How long does each strategy take to reach the same test loss when all 8 trainers are equally fast, and when one of them is five times
  slower? How much accuracy is lost by not waiting for the straggler?
model: mlp?hidden=32
data: fashion-mnist
trainers: 8
batch: 16
samples: 36000
strategies:
  - allreduce
  - { strategy: local-sgd, label: local SGD, options: { h: 8 } }
  - { strategy: diloco, label: DiLoCo, options: { h: 8 }, optimizer: { name: adamw, weightDecay: 0 }, lr: 0.002 }
  - { strategy: ad-psgd, label: AD-PSGD }
  - { strategy: sgp, label: SGP }
  - gossip
delays: [constant, straggler:5]
seeds: 5
lr: 0.02
metric: time
tune: true
grid: [0.014, 0.02, 0.028, 0.04, 0.056, 0.08]
tuneSeeds: [1001, 1002]
network: 10gbe
computeMs: 10
target: { loss: 0.65 }
evaluations: 24
testSamples: 2000
