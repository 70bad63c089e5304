// The names of the library's options, with which misspelled ones are found at run time.

export const SESSION_OPTIONS = ['node', 'signal', 'onWarning', 'onProgress'] as const
export const QUEUE_OPTIONS = ['trainers', 'priority', 'slice', 'where', 'after', 'wait', 'name'] as const
export const DATA_OPTIONS = [
  'data',
  'shareData',
  'label',
  'input',
  'testData',
  'testFraction',
  'augment',
  'tokenizer',
  'skipBad',
  'dataOption'
] as const

export const TRAIN_OPTIONS = [
  ...SESSION_OPTIONS,
  ...QUEUE_OPTIONS,
  ...DATA_OPTIONS,
  ...(['model', 'solver', 'engine', 'engines', 'loss', 'freeze', 'weights', 'out', 'resume', 'snapshot'] as const),
  ...(['strategy', 'strategyOption', 'codec', 'aggregate', 'stages', 'backupWorkers', 'onSplit'] as const),
  ...(['epochs', 'steps', 'batch', 'globalBatch', 'accumulate', 'seed', 'logEvery', 'checkpointEvery', 'evaluateEvery'] as const),
  ...(['optimizer', 'momentum', 'nesterov', 'optimizerForm', 'beta1', 'beta2', 'rho', 'epsilon', 'trust'] as const),
  ...(['lr', 'scaleLr', 'weightDecay', 'l1', 'clipNorm'] as const),
  ...(['schedule', 'gamma', 'stepSize', 'stepValues', 'power', 'maxSteps', 'minRate', 'warmUp', 'warmUpFrom'] as const)
] as const
