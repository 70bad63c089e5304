/** Prepares a pretrained model for training on other data: loaded weights, a new last layer, low-rank adapters and frozen parameters. */
import { freezeNamed, matchParameters } from '../freeze.ts'
import type { Graph } from '../graph/types.ts'
import { replaceHead } from './head.ts'
import { type AdaptedGraph, addAdapters, type LoraOptions } from './lora.ts'
import { loadNamedWeights, type NamedWeights, type Report } from './weights.ts'

export { loadNamedWeights, type NamedWeights }

export interface FineTuningOptions {
  weights?: NamedWeights
  /** The number of outputs of a new last layer, and the name of the loss that it is trained with. */
  head?: { outputs: number; loss: string }
  lora?: Omit<LoraOptions, 'except'>
  /** Patterns for the parameters that are neither trained nor adapted. They never apply to a new head. */
  freeze?: string[]
}

/**
 * Applies the options to a copy of the graph.
 *
 * @returns the graph, and one sentence for each change that the user should know about
 * @throws InvalidParametersError if an option does not fit the model
 */
export function fineTune(original: Graph, { weights, head, lora, freeze = [] }: FineTuningOptions): { graph: AdaptedGraph } & Report {
  const summary: string[] = []
  const notes: string[] = []
  const frozen = new Set(matchParameters(original, freeze))
  const replaced = head && replaceHead(original, head.outputs, head.loss)
  const newHead = new Set(replaced?.parameters)
  let graph: AdaptedGraph = replaced?.graph ?? original
  if (replaced)
    summary.push(`the last layer '${replaced.parameters[0]}' is replaced: ${head.outputs} output(s) instead of ${replaced.before}`)

  if (lora !== undefined) {
    const except = new Set([...frozen, ...newHead])
    for (const name of graph.parameters.keys()) frozen.add(name)
    graph = addAdapters(graph, { ...lora, except })
    summary.push(
      `adapters of rank ${lora.rank} are trained for ${graph.lora!.adapters.length} weight(s), and merged into the exported model`
    )
  }
  if (weights !== undefined) {
    const { types } = graph
    const skip = (name: string, shape?: number[]): boolean => {
      if (!newHead.has(name)) return shape === undefined && !original.types.has(name)
      // A head that fits the new outputs and not the old ones comes from an earlier run with a replaced head.
      return replaced!.before === head!.outputs || shape?.join() !== types.get(name)!.shape.join()
    }
    const loaded = loadNamedWeights(graph, weights, skip)
    graph = loaded.graph
    summary.push(...loaded.summary)
    notes.push(...loaded.notes)
  }
  const names = [...frozen].filter(name => !newHead.has(name) && graph.parameters.has(name))
  if (names.length === 0) return { graph, summary, notes }
  graph = freezeNamed(graph, names)
  // With --freeze alone the statistics stay in the arena, because the checkpoints of such runs contain them.
  if ((weights ?? head ?? lora) !== undefined) graph = freezeNamed(graph, fixedStatistics(graph))
  return { graph, summary, notes }
}

/** Returns the running statistics that no step updates, because their batch normalization is frozen. */
function fixedStatistics({ nodes, states, frozen }: Graph): string[] {
  const fixed = new Set<string>()
  const updated = new Set<string>()
  for (const { op, inputs } of nodes) {
    const isFrozen = op === 'BatchNormalization' && inputs.slice(1, 3).every(name => frozen?.has(name))
    for (const name of inputs) if (states.get(name)?.filler.type === 'given') (isFrozen ? fixed : updated).add(name)
  }
  return [...fixed].filter(name => !updated.has(name))
}
