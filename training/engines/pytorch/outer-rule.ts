/** Starts the process that runs a strategy's Python class. It is not the model's process, which a script may restart. */
import type { PythonRule, StrategyOptions } from '../../exchange/strategy.ts'
import { NO_GPUS } from '../../names/pytorch.ts'
import type { TensorLayout } from '../engine.ts'
import { type PythonInit, PythonProcess } from './process.ts'
import { placeOf } from './shared-memory.ts'

/** Simulated trainers share one process. */
const opened = new WeakMap<PythonRule, { python: PythonProcess; ready: Promise<void>; users: number }>()

/**
 * Gives a rule its `update`.
 *
 * @returns a function to call when the rule is no longer needed
 * @throws InvalidParametersError if the class cannot be loaded or refuses its options
 */
export async function openOuterRule(
  rule: PythonRule,
  given: StrategyOptions,
  { parameters: tensors }: TensorLayout,
  init: Pick<PythonInit, 'python' | 'env' | 'cwd' | 'threads' | 'log'>
): Promise<() => Promise<void>> {
  if (!opened.has(rule)) {
    const python = new PythonProcess({ ...init, env: { ...init.env, ...NO_GPUS } })
    const options = Object.fromEntries(rule.known.flatMap(name => (name in given ? [[name.replaceAll('-', '_'), given[name]]] : [])))
    const { file, source, h, buffers } = rule
    const ready = python.call('openRule', { file, source, h, buffers, options, tensors }).then(({ result }) => {
      python.connect(result.pid, result.pipes)
      rule.update = (parameters, change, buffers, round) =>
        python.callBlocking('applyRule', { parameters: placeOf(parameters), change: placeOf(change), buffers: placeOf(buffers), round })
    })
    opened.set(rule, { python, ready, users: 0 })
  }
  const shared = opened.get(rule)!
  shared.users++
  const close = async () => {
    if (--shared.users > 0) return
    opened.delete(rule)
    await shared.python.close()
  }
  await shared.ready.catch(async error => {
    await close()
    throw error
  })
  return close
}
