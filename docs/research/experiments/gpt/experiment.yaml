name: gpt
title: A small GPT with seven strategies
question: How much loss and time do local steps and asynchrony cost or save, with equal workers, a straggler, a slow link and churn?
script: docs/research/experiments/gpt/train.py
project: docs/research/experiments/gpt
score: validation loss
trainers: 4
computeMs: 250
network: 1ms/1gbps
seeds: 3
strategies:
  - allreduce
  - { strategy: local-sgd, label: local SGD, options: { h: 20 } }
  - { strategy: diloco, label: DiLoCo, options: { h: 20 } }
  - { strategy: streaming-diloco, label: Streaming DiLoCo, options: { h: 20, fragments: 4, delay: 3 } }
  - gossip
  - { strategy: async-diloco, label: async DiLoCo, options: { h: 20, grace: 0 } }
  - { strategy: decoupled-diloco, label: decoupled DiLoCo, options: { h: 20, fragments: 4 } }
vary:
  lr: [0.005, 0.01, 0.02]
  strategy-option.outer-lr: [0.35, 0.7]
conditions:
  equal workers: {}
  straggler: { delay: 'straggler:4' }
  slow link: { network: 50ms/0.005gbps }
  churn: { churn: { trace: docs/research/experiments/gpt/churn.csv } }
