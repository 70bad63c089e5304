// An engine with a pretended device, whose calls take effect in order but after varying delays. With plain SGD and a rate of 1, weight i
// counts the applied samples whose id is i modulo WEIGHTS.
import { writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { setTimeout } from 'node:timers/promises'
import pLimit from 'p-limit'
import type { Engine, EngineArenas, EngineDefinition } from '../../index.ts'
import { createOptimizer } from '../../training/optimizers/index.ts'

export const WEIGHTS = 16

const definition: EngineDefinition = {
  name: 'slow-copies',
  open({ spec, mode, localUpdates }): Engine {
    const layout = { total: WEIGHTS, parameters: [{ name: 'counts', shape: [WEIGHTS], offset: 0, size: WEIGHTS, lrMult: 1, decayMult: 0 }] }
    const optimizer = createOptimizer(spec.optimizer, layout)
    const copied = { toDevice: 0, fromDevice: 0 }
    const inTurn = pLimit(1)
    let calls = 0
    const later = <T>(work: () => T): Promise<T> => inTurn(() => setTimeout((calls++ * 7) % 5).then(work))
    let host: EngineArenas
    let device: EngineArenas
    const resident: Engine['resident'] = {
      update: ({ rate }) =>
        later(() =>
          optimizer.apply({ parameters: device.parameters, gradients: device.gradients, state: device.optimizer, rate, scale: 1 })
        ),
      download: arena =>
        later(() => {
          copied.fromDevice += device[arena].byteLength
          host[arena].set(device[arena])
        }),
      invalidate: arena =>
        void later(() => {
          copied.toDevice += device[arena].byteLength
          device[arena].set(host[arena])
        })
    }
    const outcome = (count: number) => ({ lossSum: count, denominator: count, correct: 0, computeMs: 0 })
    return {
      ...{ layout, statistics: { total: 0, parameters: [] }, classifies: false, copied },
      resident: mode === 'train' && localUpdates ? resident : undefined,
      initialize: (_part, _seed, into) => void into.fill(0),
      start(arenas) {
        host = arenas
        device = { parameters: host.parameters.slice(), gradients: host.gradients.slice(), optimizer: host.optimizer.slice() }
      },
      forwardBackward: ({ ids, count }, options) =>
        later(() => {
          const gradients = (options?.keepGradients ? device : host).gradients.fill(0)
          for (const id of ids) gradients[id % WEIGHTS]--
          host.gradients.set([count, count, 0, count], WEIGHTS)
          return outcome(count)
        }),
      forward: ({ count }) => later(() => outcome(count)),
      async export(folder, parameters) {
        await writeFile(join(folder, 'model.json'), JSON.stringify([...parameters]))
        return ['model.json']
      },
      close() {}
    }
  }
}

export default definition
