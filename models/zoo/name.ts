import { InvalidParametersError } from '../../common/index.ts'
import type { Graph } from '../graph/types.ts'
import { buildModel, modelNames, type ZooInput, type ZooOptions } from './index.ts'

/**
 * Builds a zoo model from its name. Any options follow a question mark, as in `mlp?hidden=64,64&activation=tanh`.
 *
 * @throws InvalidParametersError that lists the valid names or options
 */
export function buildNamedModel(text: string, input: ZooInput): Graph {
  const { name, options } = parseModelName(text)
  return buildModel(name, input, options)
}

/**
 * Parses a model name and its options. See {@link buildNamedModel}.
 *
 * @throws InvalidParametersError
 */
export function parseModelName(text: string): { name: string; options?: ZooOptions } {
  const [name = '', query = ''] = text.split('?', 2)
  if (!modelNames.includes(name as (typeof modelNames)[number])) {
    throw new InvalidParametersError(
      `there is no model '${name.slice(0, 100)}'; choose one of ${modelNames.join(', ')}, or give the path of a model's file`
    )
  }
  const options = new URLSearchParams(query)
  if (name === 'mlp') return { name, options: mlpOptions(options) }
  if (query === '') return { name }
  if (name === 'gpt-nano') return { name, options: gptOptions(options) }
  throw new InvalidParametersError(`model ${name} takes no options, but '${query.slice(0, 80)}' follows its name`)
}

function checkKeys(name: string, options: URLSearchParams, known: string[]): void {
  const unknown = [...options.keys()].find(key => !known.includes(key))
  if (unknown === undefined) return
  throw new InvalidParametersError(`model ${name} has no option ${JSON.stringify(unknown.slice(0, 40))}; known: ${known.join(', ')}`)
}

function gptOptions(options: URLSearchParams): ZooOptions {
  checkKeys('gpt-nano', options, ['blocks', 'heads'])
  const counts = [...options].map(([key, text]) => {
    const count = Number(text)
    if (Number.isInteger(count) && count >= 1 && count <= 32) return [key, count]
    throw new InvalidParametersError(`${key}=${text.slice(0, 40)} of model gpt-nano: give a whole number from 1 to 32`)
  })
  return Object.fromEntries(counts)
}

function mlpOptions(options: URLSearchParams): ZooOptions {
  checkKeys('mlp', options, ['hidden', 'activation', 'init'])
  const init = options.get('init')
  if (init !== null && init !== 'pytorch')
    throw new InvalidParametersError(`init=${init.slice(0, 40)} of model mlp: choose pytorch, or omit it`)
  const hidden = options.get('hidden')?.split(',').map(Number)
  if (hidden?.some(h => !Number.isInteger(h) || h < 1 || h > 65_536)) {
    throw new InvalidParametersError(`hidden=${options.get('hidden')} of model mlp: give layer widths like 1024,1024`)
  }
  const activation = options.get('activation') ?? 'relu'
  if (activation !== 'relu' && activation !== 'tanh' && activation !== 'sigmoid') {
    throw new InvalidParametersError(`activation=${activation.slice(0, 40)} of model mlp: choose relu, tanh or sigmoid`)
  }
  return { activation, ...(hidden && { hidden }), ...(init && { init }) }
}
