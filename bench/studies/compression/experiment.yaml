name: compression
title: Allreduce with gradient compression at 1 Gbit/s
question: >-
  With four trainers on a 1 Gbit/s network, how much accuracy does each codec lose after the same number of samples, and how much traffic
  and time does it save?
model: mlp?hidden=32
data: fashion-mnist
trainers: 4
batch: 32
samples: 25600
strategies:
  - { strategy: allreduce, label: uncompressed }
  - { strategy: allreduce, label: fp16, options: { codec: fp16 } }
  - { strategy: allreduce, label: bf16, options: { codec: bf16 } }
  - { strategy: allreduce, label: int8, options: { codec: int8 } }
  - { strategy: allreduce, label: QSGD, options: { codec: qsgd } }
  - { strategy: allreduce, label: sign, options: { codec: sign } }
  - { strategy: allreduce, label: PowerSGD rank 2, options: { codec: 'powersgd:2' } }
  - { strategy: allreduce, label: top-k 1 %, options: { codec: 'top-k:0.01' } }
  - { strategy: allreduce, label: top-k 1 % without feedback, options: { codec: 'top-k:0.01', error-feedback: false } }
  - { strategy: allreduce, label: threshold 0.03, options: { codec: 'threshold:0.03' } }
  - { strategy: allreduce, label: adaptive threshold, options: { codec: 'adaptive-threshold:0.03' } }
  # Deep gradient compression keeps the momentum in the codec, so its optimizer has none.
  - strategy: allreduce
    label: DGC 0.5 %
    options: { codec: 'top-k:0.005', momentum-correction: 0.9, warm-up: 20 }
    optimizer: { name: sgd }
seeds: 5
lr: 0.02
metric: accuracy
tune: true
grid: [0.01, 0.02, 0.04]
tuneSeeds: [1001, 1002]
network: lan
computeMs: 4
target: { loss: 0.65 }
evaluations: 16
testSamples: 2000
