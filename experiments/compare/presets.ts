/** An experiment that comes with the command: settings as an experiment file has them. */
export interface Preset {
  about: string
  /** Whether a small part of it also runs on processes of this machine. @default false */
  besideReal?: true
  settings: Record<string, unknown>
}

export const presets: Readonly<Record<string, Preset>> = {
  straggler: {
    about: 'synchronous and asynchronous training with and without one trainer that is five times as slow',
    besideReal: true,
    settings: {
      name: 'straggler',
      title: 'One straggler: synchronous and asynchronous training',
      question:
        'How long does each strategy take to the same test loss when all 8 trainers are equally fast, and when one of them is five times as slow? What does not waiting cost in accuracy?',
      model: 'mlp?hidden=64',
      data: 'digits?train=4000&test=1000',
      trainers: 8,
      batch: 16,
      samples: 32_000,
      strategies: [
        'allreduce',
        { strategy: 'local-sgd', label: 'local SGD, H = 8', options: { h: 8 } },
        {
          strategy: 'diloco',
          label: 'DiLoCo, H = 8, AdamW',
          options: { h: 8 },
          optimizer: { name: 'adamw', weightDecay: 0 },
          lr: 0.004
        },
        { strategy: 'ad-psgd', label: 'AD-PSGD' },
        { strategy: 'sgp', label: 'SGP' },
        'gossip'
      ],
      delays: ['constant', 'straggler:5'],
      seeds: 5,
      lr: 0.05,
      tune: true,
      grid: [0.02, 0.05, 0.1, 0.2],
      network: '10gbe',
      computeMs: 10,
      target: { loss: 0.5 },
      evaluations: 32
    }
  },
  softsync: {
    about: 'staleness-aware against fixed-rate softsync, 30 trainers, n = 1, 15, 30',
    settings: {
      name: 'softsync',
      title: 'n-softsync with 30 trainers: rates by staleness against a fixed rate',
      question:
        'Zhang et al. 2015 (arXiv 1511.05950) found with 30 trainers that 15- and 30-softsync stay at chance with a fixed rate, and that dividing the rate by the staleness brings every n to the accuracy of synchronous training. Does the same show here, at a rate that suits the synchronous baseline? Nobody has momentum, which on gradients that are an update old would ask for a tenth of the rate.',
      model: 'mlp?hidden=64',
      data: 'digits?train=4000&test=1000',
      trainers: 30,
      batch: 4,
      samples: 12_000,
      strategies: [
        { strategy: 'allreduce', label: 'synchronous' },
        ...[1, 15, 30].flatMap(n => [
          { strategy: 'softsync', label: `n = ${n}, by staleness`, options: { n, rule: 'stale', momentum: 0, shards: 4 } },
          { strategy: 'softsync', label: `n = ${n}, fixed`, options: { n, rule: 'fixed', momentum: 0, shards: 4 } }
        ])
      ],
      delays: ['lognormal:0.2'],
      seeds: 5,
      lr: 0.2,
      optimizer: { name: 'sgd' },
      grid: [0.05, 0.1, 0.2, 0.4],
      network: '10gbe',
      computeMs: 10,
      target: { loss: 1.2 },
      evaluations: 12
    }
  },
  scaling: {
    about: 'throughput of allreduce with 1 to 32 simulated trainers, at a fixed total batch and at a fixed batch of each',
    settings: {
      name: 'scaling',
      title: 'Strong and weak scaling of allreduce, simulated',
      question:
        'How does throughput grow from 1 to 32 trainers when the total batch stays 256 (strong scaling), and when each trainer keeps a batch of 32 (weak scaling)? What does the larger total batch cost in loss after the same samples?',
      model: 'mlp?hidden=64',
      data: 'digits?train=4000&test=1000',
      trainers: 1,
      batch: 32,
      samples: 16_384,
      strategies: [
        ...[1, 2, 4, 8, 16, 32].map(n => ({ strategy: 'allreduce', label: `strong, ${n}`, trainers: n, batch: 256 / n })),
        ...[1, 2, 4, 8, 16, 32].map(n => ({ strategy: 'allreduce', label: `weak, ${n}`, trainers: n, batch: 32 }))
      ],
      delays: ['constant'],
      seeds: 5,
      lr: 0.05,
      grid: [0.02, 0.05, 0.1, 0.2],
      network: '10gbe',
      computeMs: 12,
      target: { loss: 1 },
      evaluations: 16
    }
  },
  bitfusion: {
    about: "Bitfusion's table: one process, two synchronous trainers, two trainers with asynchronous shards of the parameters",
    settings: {
      name: 'bitfusion',
      title: 'One process, two synchronous trainers, two asynchronous ones',
      question:
        'Bitfusion set a single process, synchronous and asynchronous training side by side: images a second, and the time to a fixed accuracy, averaged over ten runs. What do two trainers gain over one here, with each kind, on drawn shapes of 32 × 32 pixels in colour? Nobody has momentum, so that late gradients are all that sets them apart.',
      model: 'lenet',
      data: 'shapes32?train=2400&test=200',
      trainers: 2,
      batch: 32,
      samples: 9_600,
      strategies: [
        { strategy: 'allreduce', label: 'one process', trainers: 1 },
        { strategy: 'allreduce', label: 'two, synchronous' },
        // every gradient is applied at once, most of them one update late
        { strategy: 'softsync', label: 'two, asynchronous shards', options: { n: 0, momentum: 0 } }
      ],
      delays: ['constant'],
      seeds: 10,
      lr: 0.05,
      // Without it some seeds stand no rate that the others learn by.
      optimizer: { name: 'sgd', clipNorm: 2 },
      tune: true,
      grid: [0.02, 0.05, 0.1, 0.2],
      network: '10gbe',
      computeMs: 25,
      target: { accuracy: 0.6 },
      evaluations: 24
    }
  },
  compression: {
    about: 'codecs of allreduce over a gigabit network: accuracy, bytes and time',
    settings: {
      name: 'compression',
      title: 'Codecs of allreduce over 1 Gbit/s',
      question:
        'What do the codecs cost in accuracy after the same samples, and what do they save in bytes and in time, with four trainers on a network of one gigabit a second? What does error feedback do for the sparse ones?',
      model: 'mlp?hidden=64',
      data: 'digits?train=4000&test=1000',
      trainers: 4,
      batch: 16,
      samples: 12_000,
      strategies: [
        { strategy: 'allreduce', label: 'plain' },
        ...['fp16', 'bf16', 'int8', 'qsgd', 'sign'].map(codec => ({ strategy: 'allreduce', label: codec, options: { codec } })),
        { strategy: 'allreduce', label: 'PowerSGD, rank 2', options: { codec: 'powersgd:2' } },
        { strategy: 'allreduce', label: 'top-k 1 %', options: { codec: 'top-k:0.01' } },
        { strategy: 'allreduce', label: 'top-k 1 %, no feedback', options: { codec: 'top-k:0.01', 'error-feedback': false } },
        { strategy: 'allreduce', label: 'threshold 0.1', options: { codec: 'threshold:0.1' } },
        { strategy: 'allreduce', label: 'adaptive threshold', options: { codec: 'adaptive-threshold:0.1' } },
        {
          strategy: 'allreduce',
          label: 'DGC 0.5 %',
          options: { codec: 'top-k:0.005', 'momentum-correction': 0.9, 'warm-up': 20 },
          optimizer: { name: 'sgd' }
        }
      ],
      delays: ['constant'],
      seeds: 5,
      lr: 0.05,
      tune: true,
      grid: [0.02, 0.05, 0.1],
      network: 'lan',
      computeMs: 2,
      target: { loss: 0.8 },
      evaluations: 16
    }
  }
}
