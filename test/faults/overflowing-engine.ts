// The example engine, whose gradients overflow whenever the loss scale that it gets exceeds the environment variable OVERFLOW_ABOVE.
import { setTimeout } from 'node:timers/promises'
import softmax from '../../examples/softmax-engine.ts'
import type { EngineArenas, EngineDefinition } from '../../index.ts'

const overflowing: EngineDefinition = {
  name: 'overflowing',
  async open(context) {
    const engine = await softmax.open(context)
    let arenas: EngineArenas
    return {
      ...engine,
      start(given) {
        arenas = given
        return engine.start(given)
      },
      async forwardBackward(batch, { lossScale = 1 } = {}) {
        // This keeps a job that runs in the background from taking a whole core.
        await setTimeout(20)
        const outcome = await engine.forwardBackward(batch)
        if (lossScale > Number(process.env['OVERFLOW_ABOVE'])) arenas.gradients[0] = Number.POSITIVE_INFINITY
        return outcome
      }
    }
  }
}

export default overflowing
