import { createRng, type Rng } from '../../../common/index.ts'
import { Emitter } from '../../../models/graph/emitter.ts'
import { createGraph, type Dim, type Graph, type Parameter } from '../../../models/graph/types.ts'
import type { LossName } from '../../../models/index.ts'
import { type TrainingParts, trainingParts } from '../../../models/training.ts'
import { assertClose, normal, runOrt } from './check.ts'
import { evaluate, slopes } from './evaluate.ts'
import { type Ref, ref } from './tensor.ts'

function given(name: string, value: Ref): Parameter {
  return { name, shape: value.shape, lrMult: 1, decayMult: 1, filler: { type: 'given', values: Float32Array.from(value.data) } }
}

/** A graph over data [N, …sample] with the given parameters and states. */
export function start(sample: number[], parameters: Record<string, Ref>, states: Record<string, Ref> = {}): { graph: Graph; e: Emitter } {
  const graph = createGraph('lowered')
  graph.inputs.push('data')
  graph.types.set('data', { type: 'float32', shape: ['N', ...sample] as Dim[] })
  for (const [into, tensors] of [
    [graph.parameters, parameters],
    [graph.states, states]
  ] as const) {
    for (const [name, value] of Object.entries(tensors)) {
      into.set(name, given(name, value))
      graph.types.set(name, { type: 'float32', shape: value.shape })
    }
  }
  return { graph, e: new Emitter(graph) }
}

/** Random data, labels and sample seeds for a batch, along with the values of the parameters and states. */
export function feedsOf(graph: Graph, rng: Rng, batch: number): Map<string, Ref> {
  const sample = graph.types.get('data')!.shape.slice(1) as number[]
  const feeds = new Map<string, Ref>([['data', normal(rng, [batch, ...sample])]])
  for (const p of [...graph.parameters.values(), ...graph.states.values()]) {
    if (p.filler.type === 'given') feeds.set(p.name, ref(p.shape, Float64Array.from(p.filler.values)))
  }
  feeds.set('labels', normal(rng, [batch, ...(graph.types.get(graph.outputs[0])!.shape.slice(1) as number[])]))
  feeds.set(
    'samples',
    ref(
      [batch],
      Array.from({ length: batch }, () => rng.int(2 ** 31))
    )
  )
  return feeds
}

/** Checks that the training graph's gradients match its own loss, in both the reference and ONNX Runtime. */
export async function check(graph: Graph, feeds: Map<string, Ref>, samples = 6, loss: LossName = 'mse'): Promise<TrainingParts> {
  const parts = trainingParts(graph, { loss })
  const values = evaluate(parts.train, feeds)
  const ran = await runOrt(parts.train, feeds)
  for (const output of parts.train.outputs) assertClose(output, ran.get(output)!, values.get(output)!, 1e-4)
  const rng = createRng(3)
  parts.layout.parameters.forEach((p, i) => {
    const gradient = values.get(parts.outputs.gradients[i])!
    const bound = 1e-6 * gradient.data.reduce((most, v) => Math.max(most, Math.abs(v)), 1)
    const slope = slopes(parts.train, values, 'lossSum', p.name, 1e-5)
    for (let k = 0; k < samples; k++) {
      const at = rng.int(p.size)
      const difference = slope(at)
      if (!(Math.abs(difference - gradient.data[at]) <= bound)) throw new Error(`${p.name}[${at}]: ${gradient.data[at]} is ${difference}`)
    }
  })
  return parts
}
