import { invariant } from '../common/index.ts'
import { Emitter } from './graph/emitter.ts'
import { type Exchange, exchangeOf } from './graph/exchange.ts'
import { rename } from './graph/prune.ts'
import { copyGraph, type Graph, type ParameterLayout } from './graph/types.ts'
import { encodeGraph } from './onnx/encode.ts'
import { bucketsOf, cutGraph, type TrainingStage } from './stages.ts'

/** Whether a training graph has to stop for the other ranks within a step. */
export function hasExchanges(train: Graph): boolean {
  return train.nodes.some(exchangeOf)
}

/**
 * Cuts a training graph into one stage per exchange and one per gradient bucket. A bucket's stage follows the last exchange that it needs,
 * so its allreduce overlaps the rest of the backward pass. The arguments are those of `trainingStages`.
 */
export function stagesWithExchanges(
  train: Graph,
  { layout, gradients, first, count }: { layout: ParameterLayout; gradients: readonly string[]; first: readonly string[]; count: number }
): (TrainingStage & { exchange?: Exchange })[] {
  const exchanges = train.nodes.flatMap(node => exchangeOf(node) ?? [])
  invariant(
    exchanges.every(({ local }) => train.types.get(local)?.type === 'float32'),
    'the ranks exchange float32 values'
  )
  // For each value, the number of exchanges that must have happened before it can be computed.
  const needs = new Map<string, number>()
  const needed = (values: readonly string[]) => values.reduce((most, value) => Math.max(most, needs.get(value) ?? 0), 0)
  let seen = 0
  for (const node of train.nodes) for (const output of node.outputs) needs.set(output, exchangeOf(node) ? ++seen : needed(node.inputs))

  const stages: { outputs: string[]; from: number; exchange?: Exchange }[] = []
  let [done, end] = [0, layout.total]
  for (const [i, from] of bucketsOf(layout, count).entries()) {
    const own = gradients.filter((_, p) => layout.parameters[p].offset >= from && (i === 0 || layout.parameters[p].offset < end))
    const outputs = [...(i === 0 ? first : []), ...own.reverse()]
    for (; done < needed(outputs); done++) stages.push({ outputs: [exchanges[done].local], from: end, exchange: exchanges[done] })
    stages.push({ outputs, from })
    end = from
  }

  const open = copyGraph(train)
  open.nodes = open.nodes.filter(node => exchangeOf(node) === undefined)
  open.inputs.push(...exchanges.map(({ global }) => global))
  copyOutputsThatAreRead(open)
  const graphs = cutGraph(
    open,
    stages.map(({ outputs }) => outputs)
  )
  return stages.map(({ outputs: _, ...stage }, i) => ({ ...stage, graph: encodeGraph(graphs[i]) }))
}

/** An exchange may compute an output, such as the gradient of a bias, before the stage that has to deliver it. That stage then copies it. */
function copyOutputsThatAreRead(graph: Graph): void {
  const { outputs, nodes } = graph
  const read = new Set(nodes.flatMap(node => node.inputs))
  const renamed = new Map(outputs.filter(name => read.has(name)).map(name => [name, `early/${name}`]))
  rename(graph, renamed)
  graph.outputs = outputs
  const e = new Emitter(graph)
  for (const [name, early] of renamed) e.op('Identity', [early], {}, name)
}
