/** Makes a strategy with rounds from a Python class. python/gradmesh_engine/node/outer_rule.py runs the class. */
import { basename } from 'node:path'
import { InvalidParametersError } from '../../common/index.ts'
import type { ExchangeStrategy, PythonRule } from '../exchange/strategy.ts'
import { pluginName } from '../names/plugins.ts'
import { rounds } from '../toolkit/rounds.ts'

const DEFAULT_STEPS = 50

/** What a bundle holds of a Python file. */
export type PythonRuleSource = Pick<PythonRule, 'file' | 'source'>

/**
 * Reads the class's settings from its text, because a strategy must know its options and its memory before any Python has run.
 *
 * @throws InvalidParametersError if the file has no such class
 */
export function pythonRuleStrategy({ file, source }: PythonRuleSource): ExchangeStrategy<any> {
  const body = /^class OuterRule\b[^\n]*\n((?:[ \t#][^\n]*\n?|\r?\n)*)/m.exec(source)?.[1]
  if (body === undefined)
    throw new InvalidParametersError(`the strategy ${basename(file)} must define class OuterRule; see docs/research/plugins.md`)
  const attribute = (name: string) => new RegExp(`^[ \\t]+${name}[ \\t]*(?::[^=\\n]*)?=[ \\t]*([[(\\d][^#\\n]*)`, 'm').exec(body)?.[1] ?? ''
  const buffers = Array.from(attribute('buffers').matchAll(/["'](\w+)["']/g), ([, name]) => name!)
  const h = Number.parseInt(attribute('h').replaceAll('_', ''), 10) || DEFAULT_STEPS
  const signature = /def __init__\((.*?)\)\s*(?:->[^:]*)?:/s.exec(body)?.[1] ?? ''
  const known = Array.from(signature.replace(/#.*/g, '').matchAll(/,\s*(\w+)\s*(?=[:=,]|$)/g), ([, name]) => name!.replaceAll('_', '-'))
  const pythonRule: PythonRule = { file, source, h, buffers, known }

  const strategy = rounds({
    name: pluginName(file),
    h,
    known,
    options: () => ({}),
    momentum: buffers.length,
    update: (_, { anchor, mean, momentum, parameters, number }) => [
      { type: 'copy', into: parameters, from: anchor },
      {
        type: 'kernel',
        into: parameters,
        inputs: [mean, momentum],
        run(values, change, state) {
          if (pythonRule.update === undefined) throw new InvalidParametersError(needsPytorch(file))
          pythonRule.update(values, change!, state!, number)
        }
      }
    ]
  })
  return { ...strategy, pythonRule }
}

export function needsPytorch(file: string): string {
  return `the strategy ${file} is written in Python, so it applies only to PyTorch models and scripts`
}
