// The softmax example with a pretended GPU. Any provider but `cpu` keeps the state in arrays of its own, and `unlike` rounds differently.

import softmax from '../../../examples/softmax-engine.ts'
import type { Engine, EngineArenas, EngineDefinition } from '../../../index.ts'
import { createOptimizer } from '../../../training/optimizers/index.ts'

const rounding: EngineDefinition = {
  name: 'rounding',
  async open(context): Promise<Engine> {
    const engine = await softmax.open(context)
    if (context.provider === 'cpu') return engine
    const optimizer = createOptimizer(context.spec.optimizer, engine.layout)
    const copied = { toDevice: 0, fromDevice: 0 }
    let host: EngineArenas
    let device: EngineArenas
    return {
      ...engine,
      copied,
      start(arenas) {
        host = arenas
        device = { parameters: host.parameters.slice(), optimizer: host.optimizer.slice(), gradients: host.gradients }
        return engine.start(device)
      },
      resident: {
        async update({ rate, denominator }) {
          const { parameters, gradients, optimizer: state } = device
          const scale = (context.provider === 'unlike' ? 1 + 2 ** -20 : 1) / denominator
          optimizer.apply({ parameters, gradients, state, rate, scale })
        },
        async download(arena) {
          copied.fromDevice += device[arena].byteLength
          host[arena].set(device[arena])
        },
        invalidate: arena => device[arena].set(host[arena])
      }
    }
  }
}

export default rounding
