// The options of the commands and functions that run jobs. Those that describe a training job are in training/spec/options.

import { boolean, group, integer, listOf, number, oneOf, pick, string } from '../common/options/index.ts'
import { projectOptions } from '../files/projects/options.ts'
import { DATA_HELP, jobOptions, readingOptions } from '../training/spec/index.ts'

export const resultOptions = group('Results and resuming', {
  out: {
    type: string(),
    value: '<dir>',
    defaultHelp: 'runs/SCRIPT-TIME or runs/MODEL-DATA-TIME',
    common: true,
    help: 'the run folder or URL, for metrics, checkpoints and the model'
  },
  resume: {
    type: string(),
    value: '<dir>',
    common: true,
    help: 'resume a run from its newest checkpoint, or start a new run from DIR/checkpoints/STEP; other flags override its settings, and the prefix no- turns a switch off, as in --no-balance'
  },
  snapshot: {
    type: string(),
    value: '<file>',
    appliesTo: ['caffe', 'engine'],
    instead: { onnx: 'a Caffe snapshot requires its net, so pass --solver or --model net.prototxt' },
    help: 'resume from a Caffe .solverstate file and the weights that it refers to'
  },
  allowPlugins: { type: boolean, help: 'run the plug-ins that a resumed run or a model file names (docs/research/plugins.md)' },
  mlflow: {
    type: string(),
    value: '<url>',
    help: 'log the parameters, metrics and model to this MLflow tracking server (docs/train/tracking.md)'
  },
  minAccuracy: {
    type: number({ from: 0, to: 1 }),
    value: '<a>',
    help: "fail if the final test accuracy, or a script's score, is below this value, from 0 to 1"
  },
  detach: { type: boolean, help: 'submit the job and exit; mesh fetch gets its results (requires a running node)' }
})

export const localOptions = group('Without a running node', {
  embedded: { type: boolean, help: "use this machine's devices directly, even if a node runs on it" },
  python: {
    type: string(),
    value: '<path>',
    common: true,
    help: 'without a node, the Python interpreter that runs a PyTorch model; a command that pip has installed uses its own (docs/train/pytorch.md)'
  },
  dataRoot: { type: listOf(string()), value: '<dir>', help: 'allow --data to read only from this folder or URL prefix; may be repeated' },
  engineModule: { type: listOf(string()), value: '<file>', help: 'load an engine from this module; may be repeated' }
})

export const trainOptions = { ...jobOptions, ...projectOptions, ...resultOptions, ...localOptions }

/** The options that testing, prediction and feature extraction share. */
export const inferenceOptions = {
  weights: { type: string(), value: '<file>', help: 'the weights of a Caffe net, as a .caffemodel file' },
  data: { type: string(), value: '<uri>', defaultHelp: 'the data that the model was trained on', help: DATA_HELP },
  split: {
    type: oneOf('train', 'test'),
    value: '<name>',
    defaultHelp: 'test, if the data has one',
    help: 'the split to use: train or test'
  },
  loss: { type: string(), value: '<name>', help: 'the loss that the model was trained with, if the model does not say so' },
  batch: {
    type: integer(1, 1_000_000),
    value: '<n>',
    defaultHelp: 'up to 256, depending on the size of a sample',
    help: 'batch size per device'
  },
  shard: {
    type: jobOptions.shard.type,
    value: '<k|auto>',
    defaultHelp: "the run's own --shard or --pipeline",
    help: "keep at most 1/k of a PyTorch model's weights on each device, or with auto what fits, and read the rest layer by layer"
  },
  pipeline: { type: jobOptions.pipeline.type, value: '<k>', help: 'the same as --shard' },
  requirements: {
    type: string(),
    value: '<run|auto|file>',
    defaultHelp: "each node's own packages",
    help: 'give a PyTorch model the packages that its run was trained with, those of this node, or those of a file'
  },
  ...readingOptions,
  ...pick(jobOptions, 'shareData', 'trainers', 'priority', 'slice', 'timeLimit', 'where', 'after', 'wait', 'name')
}
