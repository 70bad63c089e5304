import { MAX_TRAINERS } from '../../../common/index.ts'
import {
  allKindsExcept,
  boolean,
  duration,
  group,
  integer,
  NOT_SCRIPTS,
  oneOf,
  settings,
  string,
  valueType
} from '../../../common/options/index.ts'

export const MAX_EPOCHS = 1_000_000
/** The batch size of each of the fewest trainers in a job that gives neither `batch` nor `globalBatch`. */
export const DEFAULT_BATCH = 32
export const DEFAULT_LOG_EVERY = 10

const timeLimit = duration(1000, 7 * 86_400_000)
const timeout = valueType(
  (flag, text) => (text === 'off' ? 0 : timeLimit(flag, text)),
  z => z.int().refine(ms => ms === 0 || ms >= 1000, 'it is in milliseconds and must be at least 1000')
)

export const lengthOptions = group('Length and batches', {
  epochs: {
    type: integer(1, MAX_EPOCHS),
    value: '<n>',
    default: 3,
    to: 'spec',
    common: true,
    appliesTo: NOT_SCRIPTS,
    help: 'number of passes over the data'
  },
  steps: {
    type: integer(1),
    value: '<n>',
    to: 'spec',
    help: 'number of steps to train; with --epochs, the first limit reached ends the job; an asynchronous job rounds up to whole epochs'
  },
  batch: {
    type: integer(1, 1_000_000),
    value: '<n>',
    defaultHelp: `${DEFAULT_BATCH}, unless the job has a global batch`,
    to: 'spec',
    common: true,
    appliesTo: NOT_SCRIPTS,
    help: 'batch size per trainer, or per replica of a split model; with --balance, the most samples that a trainer computes at once'
  },
  globalBatch: {
    type: integer(1, 100_000_000),
    value: '<n>',
    defaultHelp: `${DEFAULT_BATCH} for each of the fewest trainers that --trainers allows, under allreduce`,
    to: 'spec',
    appliesTo: NOT_SCRIPTS,
    help: 'total batch size, which stays constant as trainers join and leave'
  },
  ranks: {
    type: integer(1, 65_536),
    value: '<n>',
    to: 'spec',
    onResume: 'fixed',
    appliesTo: ['script'],
    help: "make a step n whole batches of the script's loader, as under torchrun with n processes, on any number of trainers"
  },
  keepPadding: {
    type: boolean,
    implied: false,
    to: 'spec',
    appliesTo: ['script'],
    help: "do not sort a trainer's samples by length to compute less padding"
  },
  acceptDifferences: {
    type: boolean,
    implied: false,
    to: 'spec',
    appliesTo: ['script', 'module'],
    help: "go on with a warning where the job would stop because its result differs from plain Python's"
  },
  accumulate: {
    type: integer(1, 65_536),
    value: '<k>',
    default: 1,
    to: 'spec',
    help: "accumulate gradients over k batches per step; with --global-batch, split each trainer's part into k batches"
  },
  balance: {
    type: boolean,
    implied: false,
    to: 'spec',
    help: "split a script's steps, or --global-batch, in proportion to the measured speed of the trainers (docs/train/balance.md)"
  }
})

export const computeOptions = group('Computation', {
  precision: {
    type: oneOf('fp32', 'fp16', 'bf16'),
    value: '<type>',
    implied: 'fp32',
    to: 'spec',
    appliesTo: NOT_SCRIPTS,
    help: 'compute in fp32, or in mixed precision with fp16 or bf16'
  },
  seed: { type: integer(0), value: '<n>', default: 1, defaultHelp: "1, or a script's own", to: 'spec', help: 'random seed' },
  deterministic: { type: boolean, implied: false, to: 'spec', help: 'use only algorithms that give the same result in every run' },
  syncBatchNorm: {
    type: boolean,
    implied: false,
    to: 'spec',
    appliesTo: allKindsExcept('keras', 'script'),
    help: 'compute batch normalization statistics over the batches of all trainers'
  },
  localBatchNorm: {
    type: boolean,
    implied: false,
    to: 'spec',
    appliesTo: ['script'],
    help: "compute batch normalization statistics over each trainer's own part of a batch, as DDP does, so that all trainers can work"
  },
  threads: {
    type: integer(1, 1024),
    value: '<n>',
    defaultHelp: 'as set by mesh join, or 1 without a running node',
    to: 'spec',
    help: 'CPU threads per trainer'
  },
  stepTimeout: {
    type: timeout,
    value: '<time>',
    implied: 0,
    defaultHelp: 'off',
    to: 'spec',
    help: 'restart a trainer that takes longer than this to read or compute a batch, such as 90s or 10m'
  }
})

export const strategyOptions = group('Exchange between trainers', {
  strategy: {
    type: string(1, 256),
    value: '<name|file>',
    default: 'allreduce',
    to: 'spec',
    common: true,
    help: 'how trainers synchronize: a name such as gossip, auto to choose by measuring, or a plug-in (docs/research/strategies.md)'
  },
  strategyOption: {
    type: settings,
    value: '<key=value>',
    to: 'spec',
    storedAs: 'strategyOptions',
    help: 'set an option of the strategy (docs/research/strategies.md); may be repeated'
  },
  worker: {
    type: oneOf('trainer', 'node'),
    value: '<unit>',
    implied: 'trainer',
    to: 'spec',
    help: 'what the strategy treats as one worker: each trainer, or each node, whose trainers then sum their gradients in every step'
  },
  repeatRounds: {
    type: boolean,
    implied: false,
    to: 'spec',
    help: 'with synchronous local steps, repeat the round in which a trainer is lost, so that its samples are trained too'
  },
  codec: {
    type: string(),
    value: '<name|file>',
    to: 'strategy',
    help: 'compress updates before sending them: fp16, bf16, int8, top-k:0.01, threshold:0.001, adaptive-threshold, sign, qsgd, powersgd:2 or a plug-in'
  },
  aggregate: {
    type: string(),
    value: '<name>',
    to: 'strategy',
    appliesTo: NOT_SCRIPTS,
    help: 'combine updates with a robust rule instead of the mean: median, trimmed-mean, centered-clipping or krum'
  },
  backupWorkers: {
    type: integer(0, MAX_TRAINERS - 1),
    value: '<b>',
    defaultHelp: '0',
    to: 'strategy',
    appliesTo: NOT_SCRIPTS,
    help: 'finish each allreduce step without the slowest b trainers'
  },
  stages: {
    type: integer(1, 16),
    value: '<k>',
    defaultHelp: '1, or by the size of the model for scripts, and on GPUs with PyTorch or --exchange host',
    to: 'strategy',
    help: 'split the gradients into k buckets, to overlap communication with the backward pass'
  },
  exchange: {
    type: oneOf('auto', 'device', 'host'),
    value: '<path>',
    implied: 'auto',
    to: 'spec',
    help: "where a node's trainers sum their gradients: device, host, or auto for device on CUDA GPUs (docs/reference/device-exchange.md)"
  }
})

export const progressOptions = group('Evaluation, checkpoints and metrics', {
  evaluateEvery: {
    type: integer(1),
    value: '<steps>',
    defaultHelp: 'after each epoch',
    to: 'spec',
    appliesTo: NOT_SCRIPTS,
    help: 'evaluate on the test set at this interval'
  },
  keepBest: {
    type: oneOf('loss', 'accuracy', 'score'),
    value: '<metric>',
    to: 'spec',
    help: "export the model with the best test loss or accuracy, or with a script's best score, and not the last one"
  },
  earlyStop: {
    type: integer(1),
    value: '<evaluations>',
    to: 'spec',
    help: "end after this many evaluations without improvement, and export the best model, by default by its loss or a script's score"
  },
  checkpointEvery: {
    type: integer(1),
    value: '<steps>',
    defaultHelp: 'after each epoch',
    to: 'spec',
    help: 'checkpoint interval, in steps of the trainer that writes them'
  },
  checkpointInterval: {
    type: duration(1000, 365 * 86_400_000),
    value: '<time>',
    defaultHelp: '15m, unless --checkpoint-every is given',
    to: 'spec',
    help: 'also write a checkpoint when this much time has passed since the last one'
  },
  keepCheckpoints: {
    type: integer(1),
    value: '<n>',
    defaultHelp: 'all, but only two of those that the default interval causes',
    to: 'spec',
    help: "keep only this many of the job's newest checkpoints in the run folder, and the best one"
  },
  skipModel: {
    type: boolean,
    implied: false,
    to: 'spec',
    appliesTo: ['script'],
    help: 'leave model.safetensors and pretrained out of the run, as --own-results does'
  },
  ownResults: {
    type: boolean,
    implied: false,
    to: 'spec',
    appliesTo: ['script'],
    help: "for a script that saves its own results: leave out the run's model, its checkpoints of each epoch, and second copies of large files"
  },
  restartEpoch: {
    type: boolean,
    implied: false,
    to: 'spec',
    onResume: 'reset',
    appliesTo: NOT_SCRIPTS,
    help: 'with --resume, begin the unfinished epoch again, so that the data or the seed may change'
  },
  newHyperparameters: {
    type: boolean,
    implied: false,
    to: 'spec',
    onResume: 'reset',
    appliesTo: ['script'],
    help: 'with --resume, use what the script sets now, even if the command leaves out some of its earlier arguments'
  },
  logEvery: { type: integer(1), value: '<steps>', default: DEFAULT_LOG_EVERY, to: 'spec', help: 'report metrics at this interval' }
})
