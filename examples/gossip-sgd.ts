/**
 * Gossip SGD as an actor on each free device. Each worker has too few samples to fit the linear model alone, so it averages its weights
 * with a random peer after every round. Nodes may join and die at any time.
 *
 * Run `mesh deploy gossip-sgd.ts`, watch the loss with `mesh logs sgd/`, and free the devices with `mesh undeploy sgd`.
 */
import { setTimeout as sleep } from 'node:timers/promises'
import { type ActorType, actor } from 'gradmesh'

const FEATURES = 64
const LEARNING_RATE = 0.02
const truth = Float32Array.from({ length: FEATURES }, (_, i) => Math.sin(i))

const dot = (a: Float32Array, b: Float32Array): number => a.reduce((sum, value, i) => sum + value * b[i], 0)
const average = (a: Float32Array, b: Float32Array): Float32Array => a.map((value, i) => (value + b[i]) / 2)

function samples(count: number): { x: Float32Array; y: number }[] {
  const inputs = Array.from({ length: count }, () => truth.map(() => 2 * Math.random() - 1))
  return inputs.map(x => ({ x, y: dot(truth, x) }))
}

// An actor that calls its own type declares its calls, because TypeScript cannot infer them.
type Calls = { weights(): Float32Array; mix(theirs: Float32Array): Float32Array }

export const Worker: ActorType<Calls> = actor('sgd', {
  placement: 'each-device',
  create: (): { weights: Float32Array } => ({ weights: new Float32Array(FEATURES) }),
  calls: {
    weights: ({ state }) => state.weights,
    mix: ({ state }, theirs: Float32Array) => (state.weights = average(state.weights, theirs))
  },
  async run({ state, inbox, peers, at, logger, signal }) {
    const [own, test] = [samples(48), samples(200)]
    const answer = async (): Promise<void> => {
      for await (const message of inbox) await message.handle()
    }
    const train = async (): Promise<void> => {
      for (let round = 1; !signal.aborted; round++) {
        for (const { x, y } of own) {
          const error = dot(state.weights, x) - y
          state.weights = state.weights.map((weight, i) => weight - LEARNING_RATE * error * x[i])
        }
        const others = await peers()
        const peer = others[Math.floor(Math.random() * others.length)]
        try {
          if (peer) state.weights = await at(Worker, peer.key).call('mix', state.weights, { deadline: 1000 })
        } catch (error) {
          logger.warn(`skipped ${peer.host}: ${error}`)
        }
        const loss = test.reduce((sum, { x, y }) => sum + (dot(state.weights, x) - y) ** 2, 0) / test.length
        if (round % 100 === 0) logger.info(`round ${round}, peers ${others.length}, test loss ${loss.toPrecision(3)}`)
        await sleep(20)
      }
    }
    await Promise.all([answer(), train()])
  }
})
