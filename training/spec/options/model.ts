import { boolean, group, integer, listOf, NOT_SCRIPTS, number, string } from '../../../common/options/index.ts'

const pattern = string(1, 1024)

function inOwnCode(change: string) {
  const advice = `${change} in the model's own code`
  return { module: advice, keras: advice, script: advice, engine: advice }
}

export const modelOptions = group('Model', {
  model: {
    type: string(1, 4096),
    value: '<name|file>',
    to: 'spec',
    common: true,
    help: 'a built-in model such as lenet (docs/train/models.md), an ONNX, Keras, YAML, JSON or Caffe (.prototxt) file, or a PyTorch module as FILE.py:FUNCTION'
  },
  solver: {
    type: string(),
    value: '<file>',
    appliesTo: ['caffe', 'engine'],
    instead: { onnx: 'a solver is a .prototxt file' },
    help: 'a Caffe solver, which sets the net, learning rate, iterations, tests and snapshots (docs/train/caffe.md)'
  },
  engine: {
    type: string(1, 64 - 'engine:'.length),
    value: '<name>',
    to: 'spec',
    help: 'run the model with an engine that the nodes loaded with --engine-module (docs/internals/engines.md)'
  },
  weights: {
    type: string(0, 4096),
    value: '<file>',
    to: 'spec',
    appliesTo: NOT_SCRIPTS,
    help: "initial weights: a .safetensors file, which is matched by name, a folder of them for a PyTorch model, or a Caffe net's .caffemodel"
  },
  loss: {
    type: string(1, 256),
    value: '<name>',
    defaultHelp: 'softmax-ce, or mse for regression targets',
    to: 'spec',
    appliesTo: NOT_SCRIPTS,
    help: 'the loss: softmax-ce, soft-ce, bce, mse, l1, huber, or output:NAME for a model output'
  },
  labelSmoothing: {
    type: number({ from: 0, to: 1 }),
    value: '<share>',
    implied: 0,
    to: 'spec',
    appliesTo: NOT_SCRIPTS,
    help: 'spread this share of each label over all classes'
  }
})

export const fineTuningOptions = group('Fine-tuning', {
  replaceHead: {
    type: boolean,
    implied: false,
    to: 'spec',
    appliesTo: ['onnx'],
    instead: { ...inOwnCode('replace the last layer'), caffe: 'rename its last layer and set its num_output instead' },
    help: "replace the model's last layer with one for the classes of the data (docs/train/fine-tuning.md)"
  },
  freeze: {
    type: listOf(pattern, { max: 64 }),
    value: '<glob>',
    to: 'spec',
    appliesTo: NOT_SCRIPTS,
    help: 'do not train parameters whose names match this pattern, with * and ?; may be repeated'
  },
  lora: {
    type: integer(1, 4096),
    value: '<rank>',
    to: 'spec',
    onResume: 'fixed',
    appliesTo: ['onnx'],
    instead: { ...inOwnCode('add the adapters'), caffe: 'convert it with mesh model convert NET net.onnx --weights FILE' },
    help: 'train only low-rank adapters of this rank, and merge them into the exported model'
  },
  loraAlpha: {
    type: number({ above: 0 }),
    value: '<alpha>',
    defaultHelp: 'the rank',
    to: 'spec',
    onResume: 'fixed',
    appliesTo: ['onnx'],
    help: 'scale the adapters by alpha / rank'
  },
  loraTarget: {
    type: listOf(pattern, { min: 1, max: 64 }),
    value: '<glob>',
    defaultHelp: 'all linear and convolution layers',
    to: 'spec',
    storedAs: 'loraTargets',
    appliesTo: ['onnx'],
    help: 'adapt only weights whose names match this pattern; may be repeated'
  }
})
