import { InvalidParametersError } from '../common/index.ts'
import { copyGraph, type Graph } from './graph/types.ts'

/** Compiles a glob pattern for names, in which `*` matches any characters and `?` matches one character. */
export function nameMatcher(glob: string): RegExp {
  const text = glob
    .replace(/[.+^${}()|[\]\\]/g, '\\$&')
    .replace(/\*+/g, '.*')
    .replace(/\?/g, '.')
  return new RegExp(`^${text}$`, 's')
}

/**
 * Returns a copy of the graph in which the matching parameters are constants with their loaded values.
 *
 * @param globs - patterns for parameter names, in which `*` matches any characters and `?` matches one character
 * @throws InvalidParametersError if a pattern matches nothing, if a match has no loaded values, or if every parameter would be frozen
 */
export function freezeParameters(graph: Graph, globs: string[]): Graph {
  return freezeNamed(graph, matchParameters(graph, globs))
}

/** Returns the names of the parameters that match the patterns. @throws InvalidParametersError if a pattern matches nothing */
export function matchParameters(graph: Graph, globs: string[]): string[] {
  const matches = globs.flatMap(glob => {
    const pattern = nameMatcher(glob)
    // A weight that the model file has frozen already counts as a match.
    const names = [...graph.parameters.keys(), ...(graph.frozen ?? [])].filter(name => pattern.test(name))
    if (names.length > 0) return names
    const examples = [...graph.parameters.keys()].slice(0, 5).map(n => `'${n}'`)
    throw new InvalidParametersError(
      `'${glob}' matches no parameter to freeze; the parameters are ${examples.join(', ')}${graph.parameters.size > 5 ? ', …' : ''}`
    )
  })
  return [...new Set(matches)]
}

/** Like {@link freezeParameters}, for parameters and running statistics with exactly these names. */
export function freezeNamed(graph: Graph, names: string[]): Graph {
  const frozen = copyGraph(graph)
  for (const name of names) {
    if (graph.frozen?.has(name)) continue
    const { shape, filler } = graph.parameters.get(name) ?? graph.states.get(name)!
    if (filler.type !== 'given') {
      throw new InvalidParametersError(
        `parameter '${name}' cannot be frozen because it has no trained values; load a trained model, or its weights with --weights`
      )
    }
    frozen.parameters.delete(name)
    frozen.states.delete(name)
    frozen.constants.set(name, { type: 'float32', shape, data: filler.values })
  }
  if (frozen.parameters.size === 0) throw new InvalidParametersError('every parameter is frozen; leave one to train')
  return { ...frozen, frozen: new Set([...(graph.frozen ?? []), ...names]) }
}
