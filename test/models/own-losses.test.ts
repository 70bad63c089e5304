import t from 'tap'
import type { Rng } from '../../common/index.ts'
import { floats } from '../../models/graph/tensors.ts'
import type { Attribute, Graph } from '../../models/graph/types.ts'
import { exportModel, initialise, loadOnnx, parameterLayout } from '../../models/index.ts'
import { assertClose, normal, runOrt, uniform } from './reference/check.ts'
import { between, pick, property, sizes } from './reference/property.ts'
import { ref } from './reference/tensor.ts'
import { check, feedsOf, start } from './reference/training.ts'

interface Ending {
  graph: Graph
  /** Shape of a sample's labels. */
  each: number[]
  classes: number
  reduction: string
}

/** A model that ends in one of ONNX's losses, with its labels as second input. */
function ending(rng: Rng, op: string, ignored?: number): Ending {
  const classes = between(rng, 2, 4)
  const each = sizes(rng, rng.int(3), 3)
  const { graph, e } = start([classes, ...each], { w: normal(rng, [classes, ...each]) })
  graph.inputs.push('target')
  graph.types.set('target', { type: pick(rng, ['int32', 'int64']), shape: ['N', ...each] })
  const scores = e.op('Mul', ['data', 'w'], {}, 'scores')
  const x = op === 'NegativeLogLikelihoodLoss' ? e.op('LogSoftmax', [scores], { axis: 1 }) : scores
  const weights = rng.int(2) === 0 ? [e.constant(floats(uniform(rng, [classes], 0.2, 2).data), 'importance')] : []
  const reduction = pick(rng, each.length === 0 ? ['mean', 'sum', 'none'] : ['mean', 'sum'])
  const attributes: Record<string, Attribute> = { reduction, ...(ignored === undefined ? {} : { ignore_index: ignored }) }
  const outputs = e.ops(op, [x, 'target', ...weights], attributes, op === 'SoftmaxCrossEntropyLoss' ? between(rng, 1, 2) : 1)
  graph.outputs = [scores, outputs[0]]
  return { graph, each, classes, reduction }
}

for (const op of ['SoftmaxCrossEntropyLoss', 'NegativeLogLikelihoodLoss']) {
  property(t, `a model that ends in ${op} trains by it: weights, ignored labels, every reduction`, 8, async rng => {
    const ignored = pick(rng, [undefined, -100, 1])
    const { graph, each, classes, reduction } = ending(rng, op, ignored)
    const batch = between(rng, 2, 4)
    const feeds = feedsOf(graph, rng, batch)
    const labels = Array.from({ length: batch * each.reduce((a, b) => a * b, 1) }, () => rng.int(classes))
    // At least one label is not ignored.
    labels[0] = 0
    if (ignored !== undefined) labels[1] = ignored
    feeds.set('target', ref([batch, ...each], labels))
    const loss = `output:${graph.outputs[1]}` as const
    const { train, evaluate, outputs, layout } = await check(graph, feeds, 3, loss)

    const file = loadOnnx(exportModel(graph, layout, arenaOf(graph)))
    if (![...file.parameters.keys()].every(name => name === 'w')) throw new Error('the weights of the classes are trained')
    const own = (await runOrt(file, feeds)).get(graph.outputs[1])!.data.reduce((a, b) => a + b, 0)
    for (const part of [train, evaluate]) {
      const ran = await runOrt(part, feeds)
      const [sum, count] = [ran.get(outputs.lossSum)!.data[0], ran.get(outputs.denominator)!.data[0]]
      assertClose('loss', ref([], [reduction === 'none' ? sum : sum / count]), ref([], [own]), 1e-4)
    }
  })
}

function arenaOf(graph: Graph): Float32Array {
  const layout = parameterLayout(graph)
  const arena = new Float32Array(layout.total)
  initialise(layout, 1, arena)
  return arena
}
