/** A built-in experiment. `settings` has the same form as an experiment file. */
export interface Preset {
  about: string
  /** Whether to validate the simulation against a few real runs. @default false */
  besideReal?: true
  settings: Record<string, unknown>
}

/** Makes `async-diloco` one server that takes a whole outer step for each push. */
const ONE_SERVER = { h: 20, shards: 1, buffer: 1, grace: 500 }

export const presets: Readonly<Record<string, Preset>> = {
  straggler: {
    about: 'synchronous and asynchronous training, with and without one trainer that is five times slower',
    besideReal: true,
    settings: {
      name: 'straggler',
      title: 'One straggler: synchronous and asynchronous training',
      question:
        'How long does each strategy take to reach the same test loss when all 8 trainers are equally fast, and when one of them is five times slower? How much accuracy is lost by not waiting for the straggler?',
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
  'async-diloco': {
    about: 'the toy example of Liu et al. 2024: synchronous and asynchronous DiLoCo on four unequal workers',
    settings: {
      name: 'async-diloco',
      title: 'Synchronous and asynchronous DiLoCo on a mixture of Gaussians',
      question:
        'In the toy example of Liu et al. 2024 (arXiv 2401.09135), asynchronous DiLoCo learns less per sample than DiLoCo with an outer momentum, and more without one. Does this hold here, with their learning rates and 32 hidden units instead of 65,000? Do the remedies of their paper, a delayed momentum and dynamic local steps, close the gap?',
      model: 'mlp?hidden=32&init=pytorch',
      data: 'gaussian-mixture?train=128000',
      trainers: 4,
      batch: 32,
      samples: 256_000,
      // The example halves each asynchronous outer gradient, so its rates of 0.07 and 0.7 are halved here.
      strategies: [
        { strategy: 'diloco', label: 'DiLoCo', options: { h: 20 } },
        { strategy: 'async-diloco', label: 'async DiLoCo', options: { ...ONE_SERVER, 'outer-lr': 0.035 } },
        { strategy: 'diloco', label: 'DiLoCo, no momentum', options: { h: 20, 'outer-momentum': 0 } },
        { strategy: 'async-diloco', label: 'async DiLoCo, no momentum', options: { ...ONE_SERVER, 'outer-lr': 0.35, 'outer-momentum': 0 } },
        { strategy: 'async-diloco', label: 'async DiLoCo, both remedies', options: { h: 20, 'outer-lr': 0.7, dynamic: true } }
      ],
      baselines: false,
      delays: ['factors:0.58,0.75,1.51,3.33'],
      seeds: 3,
      lr: 0.0002,
      grid: [0.0001, 0.0002, 0.0004],
      optimizer: { name: 'adamw', weightDecay: 0.001 },
      decay: 1,
      resetOptimizerEvery: 20,
      metric: 'loss',
      network: 'ideal',
      computeMs: 1000,
      target: { loss: 1.35 },
      evaluations: 10
    }
  },
  softsync: {
    about: 'softsync with a staleness-aware or a fixed learning rate, 30 trainers, n = 1, 15, 30',
    settings: {
      name: 'softsync',
      title: 'n-softsync with 30 trainers: staleness-aware and fixed learning rates',
      question:
        'Zhang et al. 2015 (arXiv 1511.05950) found that with 30 trainers, 15-softsync and 30-softsync stay at chance accuracy with a fixed learning rate, and that dividing the learning rate by the staleness lets every n match the accuracy of synchronous training. Does this hold here, at a learning rate that suits the synchronous baseline? No variant uses momentum, because momentum on gradients that are one update old would require a tenth of the learning rate.',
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
      metric: 'accuracy',
      grid: [0.05, 0.1, 0.2, 0.4],
      network: '10gbe',
      computeMs: 10,
      target: { loss: 1.2 },
      evaluations: 12
    }
  },
  scaling: {
    about: 'allreduce throughput on 1 to 32 simulated trainers, with a fixed total batch size or a fixed batch size per trainer',
    settings: {
      name: 'scaling',
      title: 'Strong and weak scaling of allreduce, simulated',
      question:
        'How does throughput grow from 1 to 32 trainers when the total batch size stays at 256 (strong scaling), and when each trainer keeps a batch size of 32 (weak scaling)? Every run makes 64 updates, and the learning rate grows with the square root of the total batch size. How much sooner is the target reached?',
      model: 'mlp?hidden=64',
      data: 'digits?train=4000&test=1000',
      trainers: 1,
      batch: 32,
      samples: 16_384,
      strategies: [
        ...[1, 2, 4, 8, 16, 32].map(n => ({ strategy: 'allreduce', label: `strong, ${n}`, trainers: n, batch: 256 / n })),
        ...[1, 2, 4, 8, 16, 32].map(n => ({
          strategy: 'allreduce',
          label: `weak, ${n}`,
          trainers: n,
          batch: 32,
          samples: 64 * 32 * n,
          lr: Number((0.05 * Math.sqrt(n / 8)).toPrecision(2))
        }))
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
    about: "Bitfusion's benchmark: one process, two synchronous trainers, and two asynchronous trainers with sharded parameters",
    settings: {
      name: 'bitfusion',
      title: 'One process, two synchronous trainers, two asynchronous ones',
      question:
        'Bitfusion compared single-process, synchronous and asynchronous training by images per second and by the time to a fixed accuracy, averaged over ten runs. How much do two synchronous or asynchronous trainers gain over one trainer here, on synthetic 32 × 32 colour images of shapes? No variant uses momentum, so stale gradients are the only difference between the two kinds.',
      model: 'lenet',
      data: 'shapes32?train=2400&test=200',
      trainers: 2,
      batch: 32,
      samples: 9_600,
      strategies: [
        { strategy: 'allreduce', label: 'one process', trainers: 1 },
        { strategy: 'allreduce', label: 'two, synchronous' },
        // Every gradient is applied immediately, and most are one update stale.
        { strategy: 'softsync', label: 'two, asynchronous shards', options: { n: 0, momentum: 0 } }
      ],
      delays: ['constant'],
      seeds: 10,
      lr: 0.05,
      // Without clipping, some seeds fail at every learning rate at which the other seeds learn.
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
    about: 'allreduce with gradient compression on a gigabit network: accuracy, traffic and time',
    settings: {
      name: 'compression',
      title: 'Allreduce with gradient compression at 1 Gbit/s',
      question:
        'With four trainers on a 1 Gbit/s network, how much accuracy does each codec lose after the same number of samples, and how much traffic and time does it save? How much does error feedback help the sparse codecs?',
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
      metric: 'accuracy',
      tune: true,
      grid: [0.02, 0.05, 0.1],
      network: 'lan',
      computeMs: 2,
      target: { loss: 0.8 },
      evaluations: 16
    }
  }
}
