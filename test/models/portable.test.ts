// Every gradient check also verifies that these rewrites do not change the results (see reference/check.ts).
import t from 'tap'
import { createRng } from '../../common/index.ts'
import { intsAttribute } from '../../models/graph/attributes.ts'
import { buildModel, modelInput } from '../../models/index.ts'
import { trainingParts } from '../../models/training.ts'
import { normal } from './reference/check.ts'
import { start } from './reference/training.ts'

t.test('graphs for a GPU use only the operator forms that have CUDA kernels', t => {
  for (const name of ['cifar10-quick', 'resnet20']) {
    const [forCpu, forGpu] = [false, true].map(portable => trainingParts(buildModel(name, modelInput(name)), { portable }))
    const uneven = ({ train }: typeof forCpu) =>
      train.nodes.filter(node => {
        const pads = node.op === 'ConvTranspose' ? intsAttribute(node, 'pads', []) : []
        return pads.some((pad, i) => pad !== pads[(i + pads.length / 2) % pads.length])
      }).length
    t.same([uneven(forCpu), uneven(forGpu)], [2, 0], `${name}: transposed convolutions with unequal pads`)
    t.same([forCpu.train.opset, forGpu.train.opset, forGpu.evaluate.opset], [22, 21, 21])
  }
  t.end()
})

t.test('graphs for a GPU have none of the operators that WebGPU would leave to the CPU', t => {
  for (const name of ['lenet', 'gpt-nano']) {
    const lacking = (portable: boolean) => {
      const { nodes, types } = trainingParts(buildModel(name, modelInput(name)), { portable }).train
      const reshapesIndices = ({ op, inputs: [x] }: (typeof nodes)[number]) =>
        op === 'Unsqueeze' && types.get(x!)!.type === 'int64' && types.get(x!)!.content === undefined
      return nodes.filter(node => ['FusedMatMul', 'LogSoftmax', 'Or'].includes(node.op) || reshapesIndices(node)).length
    }
    t.same([lacking(false) > 0, lacking(true)], [true, 0], name)
  }
  t.end()
})

t.test('a pooling that drops its last window keeps the operator set that supports that', t => {
  const opset = (size: number) => {
    const { graph, e } = start([1, size], { w: normal(createRng(1), [1, 1, 1]) })
    graph.outputs = [e.op('MaxPool', [e.op('Conv', ['data', 'w'])], { kernel_shape: [2], strides: [2], pads: [1, 1], ceil_mode: 1 })]
    return trainingParts(graph, { loss: 'mse', portable: true }).train.opset
  }
  t.same([opset(4), opset(5)], [21, 22])
  t.end()
})
