// An engine for a linear model whose weights can be split into parts. The parts add up their shares of each prediction over the link.
// It imports only types from the package, because loading the package unbundled would take seconds in every process.
import { writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { setTimeout } from 'node:timers/promises'
import type { EngineArenas, EngineDefinition, Outcome, ReplicaLink } from '../../../index.ts'

const WEIGHTS = 6
/** The gradient of the last weight overflows if the scale of the mean loss is larger. */
const MAX_LOSS_SCALE = 2 ** 14

const split: EngineDefinition = {
  name: 'split',
  open({ part = { index: 0, count: 1 } }) {
    // A third part has no weights, like a stage whose layers are all frozen.
    const own = Array.from({ length: WEIGHTS }, (_, weight) => weight).filter(weight => weight % Math.min(2, part.count) === part.index)
    const mates = Array.from({ length: part.count }, (_, index) => index).filter(index => index !== part.index)
    const feature = (id: number, weight: number) => Math.sin((id + 1) * (weight + 1))
    const stepMs = Number(process.env['SPLIT_ENGINE_STEP_MS'] ?? 0)
    let arenas: EngineArenas
    let link: ReplicaLink

    async function errorsOf(ids: Uint32Array, parameters: Float32Array): Promise<Float64Array> {
      const share = Float64Array.from(ids, id => own.reduce((sum, weight, i) => sum + parameters[i]! * feature(id, weight), 0))
      const sending = Promise.all(mates.map(mate => link.send(mate, new Uint8Array(share.buffer))))
      const [received] = await Promise.all([Promise.all(mates.map(mate => link.receive(mate))), sending])
      const shares = [share, ...received.map(bytes => new Float64Array(bytes.buffer))]
      return share.map((_, i) => shares.reduce((sum, values) => sum + values[i]!, -3 * feature(ids[i]!, 1) - Math.cos(ids[i]!)))
    }
    const outcomeOf = (errors: Float64Array): Outcome => {
      return { lossSum: errors.reduce((sum, error) => sum + error ** 2, 0), denominator: errors.length, correct: 0, computeMs: 0 }
    }

    return {
      layout: {
        total: own.length,
        parameters: own.map((weight, offset) => ({ name: `w${weight}`, shape: [1], offset, size: 1, lrMult: 1, decayMult: 1 }))
      },
      statistics: { total: 0, parameters: [] },
      classifies: false,
      replica: {
        async join(given) {
          link = given
        },
        gradientSquares: async () => arenas.gradients.subarray(0, own.length).reduce((sum, gradient) => sum + gradient ** 2, 0)
      },
      initialize: (_part, _seed, into) => into.set(own.slice(0, into.length).map(weight => weight / 10)),
      start(given) {
        arenas = given
      },
      async forwardBackward({ ids, count }, { lossScale = 1 } = {}) {
        const [errors] = await Promise.all([errorsOf(ids, arenas.parameters), setTimeout(stepMs)])
        const gradients = own.map(weight => {
          if (weight === WEIGHTS - 1 && lossScale * count > MAX_LOSS_SCALE) return Number.POSITIVE_INFINITY
          return errors.reduce((sum, error, i) => sum + 2 * error * feature(ids[i]!, weight), 0)
        })
        const outcome = outcomeOf(errors)
        arenas.gradients.set([...gradients, outcome.lossSum, count, 0, count])
        return outcome
      },
      forward: async ({ ids }, parameters) => outcomeOf(await errorsOf(ids, parameters)),
      async export(folder, parameters) {
        await writeFile(join(folder, 'model.json'), JSON.stringify([...parameters]))
        return ['model.json']
      },
      close() {}
    }
  }
}

export default split
