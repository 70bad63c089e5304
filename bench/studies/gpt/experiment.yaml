name: gpt
title: A small GPT with six strategies and their baselines
question: Do local steps or asynchrony beat one machine and the best synchronous remedy, and what do they cost in final loss?
script: bench/studies/gpt/train.py
project: bench/studies/gpt
args: [--decay-steps, 160]
# Tuning minimizes the time to this loss under the first condition. The final loss alone would favour the shortest interval.
score: { name: validation loss, target: 2 }
metric: time
trainers: 4
computeMs: 250
network: 1ms/1gbps
seeds: 3
strategies:
  - allreduce
  - { strategy: local-sgd, label: local SGD }
  - { strategy: diloco, label: DiLoCo, options: { outer-lr: 0.7 } }
  - strategy: streaming-diloco
    label: Streaming DiLoCo
    options: { outer-lr: 0.7, fragments: 4, delay: 3 }
    vary: { strategy-option.h: [20, 40] }
  - gossip
  - { strategy: decoupled-diloco, label: decoupled DiLoCo, options: { outer-lr: 0.7, fragments: 4 } }
vary:
  lr: [0.0035, 0.007, 0.014]
  strategy-option.h: [10, 20, 40]
  strategy-option.outer-momentum: [0.3, 0.6, 0.9]
conditions:
  slow link: { network: 50ms/0.005gbps }
  straggler: { delay: 'straggler:4' }
  pause: { delay: 'pause:20000,25000' }
  random speeds: { delay: 'lognormal:0.5' }
  equal workers: {}
