// The other side of arithmetic-thread.ts.
import { connectToParent, type Side } from '../../../system/ipc/index.ts'
import { type FloatsForThread, fromThread } from '../../engines/arenas.ts'
import { type Arenas, runArithmetic } from '../../strategies/arithmetic.ts'
import type { ArithmeticRequest, ArithmeticSide } from './arithmetic-thread.ts'

/** The mapping of each arena is kept, because a new one would fault in all its pages again. */
const mapped = new Map<string, { key: string; values: Float32Array }>()

function open(name: string, floats: FloatsForThread): Float32Array {
  if ('shared' in floats) return floats.shared
  const key = `${floats.arena.id} ${floats.length}`
  if (mapped.get(name)?.key !== key) mapped.set(name, { key, values: fromThread(floats) })
  return mapped.get(name)!.values
}

function run({ effect, arenas, outcome, message }: ArithmeticRequest): void {
  let length = 0
  try {
    runArithmetic(effect, Object.fromEntries(Object.entries(arenas).map(([name, floats]) => [name, open(name, floats)])) as Arenas)
  } catch (error) {
    length = Buffer.from(message.buffer).write(String(error))
  }
  Atomics.store(outcome, 0, 1 + length)
  Atomics.notify(outcome, 0)
}

connectToParent<Side, ArithmeticSide>({ calls: { run } })
