name: rounds
title: A tiny GPT for 100 rounds
question: With enough rounds for an outer optimizer, do local steps or asynchrony beat an allreduce whose schedule has the same duration?
model: gpt-nano?blocks=1&heads=1
data: fables?train=32000&test=500&length=16
testSamples: 500
trainers: 4
batch: 8
samples: 25600
optimizer: { name: adamw, beta2: 0.95, weightDecay: 0.1, clipNorm: 1 }
decay: 0.4
# The rates and the outer momentum had the lowest final loss with seed 1001 on held-out samples. Async DiLoCo has DiLoCo's.
lr: 0.02
seeds: 3
metric: loss
target: { loss: 1 }
evaluations: 20
computeMs: 250
network: 1ms/1gbps
baselines: false
strategies:
  # Its schedule takes as long as DiLoCo's on the slow link.
  - { strategy: allreduce, label: short allreduce with int8, options: { codec: int8 }, samples: 17792 }
  - allreduce
  - { strategy: local-sgd, label: local SGD, options: { h: 8 } }
  - { strategy: diloco, label: DiLoCo, options: { h: 8, outer-lr: 0.7, outer-momentum: 0.6 } }
  - { strategy: async-diloco, label: async DiLoCo, options: { h: 8, outer-lr: 0.7, outer-momentum: 0.6, dynamic: true } }
  - { strategy: gossip, lr: 0.04 }
conditions:
  slow link: { network: 10ms/0.00025gbps }
  pre-emption: { network: 10ms/0.00025gbps, churn: { mtbf: 120000, repair: 15000 } }
