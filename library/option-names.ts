// The names of the library's options, with which misspelled ones are found at run time.

const SESSION_OPTIONS = ['node', 'python', 'signal', 'onWarning', 'onProgress'] as const
const QUEUE_OPTIONS = ['trainers', 'priority', 'slice', 'where', 'after', 'wait', 'name'] as const
export const DATA_FLAGS = [
  'label',
  'input',
  'testData',
  'testFraction',
  'splitBy',
  'splitAfter',
  'augment',
  'tokenizer',
  'skipBad',
  'ignoreLabel',
  'dataOption'
] as const
const COMMON_OPTIONS = [...SESSION_OPTIONS, ...QUEUE_OPTIONS, ...DATA_FLAGS, 'data', 'shareData'] as const

export const INFERENCE_OPTIONS = [...COMMON_OPTIONS, 'weights', 'split', 'loss', 'batch'] as const

export const TRAIN_OPTIONS = [
  ...COMMON_OPTIONS,
  ...(['model', 'solver', 'engine', 'engines', 'loss', 'freeze', 'weights', 'out', 'resume', 'snapshot', 'mlflow'] as const),
  ...(['allowPlugins', 'restartEpoch', 'optimizerOption'] as const),
  ...(['strategy', 'strategyOption', 'codec', 'aggregate', 'stages', 'backupWorkers', 'onSplit', 'stepTimeout'] as const),
  ...(['epochs', 'steps', 'batch', 'globalBatch', 'accumulate', 'seed', 'logEvery', 'checkpointEvery', 'evaluateEvery'] as const),
  ...(['replaceHead', 'lora', 'loraAlpha', 'loraTarget', 'labelSmoothing'] as const),
  ...(['precision', 'deterministic', 'syncBatchNorm', 'balance', 'threads'] as const),
  ...(['keepBest', 'earlyStop'] as const),
  ...(['optimizer', 'momentum', 'nesterov', 'optimizerForm', 'beta1', 'beta2', 'rho', 'epsilon', 'trust'] as const),
  ...(['lr', 'scaleLr', 'weightDecay', 'l1', 'clipNorm'] as const),
  ...(['schedule', 'gamma', 'stepSize', 'stepValues', 'power', 'maxSteps', 'minRate', 'warmUp', 'warmUpFrom'] as const)
] as const
