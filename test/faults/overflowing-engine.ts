// An engine that minimizes (w − 1)², and whose gradient overflows whenever its loss scale exceeds the environment variable OVERFLOW_ABOVE.
// It imports only types from the package, because loading the package unbundled would take seconds in every process.
import { writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { setTimeout } from 'node:timers/promises'
import type { EngineArenas, EngineDefinition, Outcome } from '../../index.ts'

const outcomeOf = (count: number, w: number): Outcome => ({ lossSum: count * (w - 1) ** 2, denominator: count, correct: 0, computeMs: 0 })

const overflowing: EngineDefinition = {
  name: 'overflowing',
  open() {
    let arenas: EngineArenas
    return {
      layout: { total: 1, parameters: [{ name: 'w', shape: [1], offset: 0, size: 1, lrMult: 1, decayMult: 1 }] },
      statistics: { total: 0, parameters: [] },
      classifies: false,
      initialize: (_part, _seed, into) => into.fill(0),
      start(given) {
        arenas = given
      },
      async forwardBackward({ count }, { lossScale = 1 } = {}) {
        // This keeps a job that runs in the background from taking a whole core.
        await setTimeout(20)
        const [w] = arenas.parameters
        const outcome = outcomeOf(count, w)
        // The scale of the mean loss is the same for the short batches at the end of an epoch.
        const overflows = lossScale * count > Number(process.env['OVERFLOW_ABOVE'])
        const gradient = overflows ? Number.POSITIVE_INFINITY : 2 * count * (w - 1)
        arenas.gradients.set([gradient, outcome.lossSum, count, 0, count])
        return outcome
      },
      forward: async ({ count }, [w]) => outcomeOf(count, w),
      async export(folder, [w]) {
        await writeFile(join(folder, 'model.json'), JSON.stringify({ w }))
        return ['model.json']
      },
      close() {}
    }
  }
}

export default overflowing
