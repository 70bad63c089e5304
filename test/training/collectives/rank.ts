// One rank of the allreduce strategy on a real endpoint, without an engine. Tests and benchmarks share it.

import { createRng, silentLogger, systemClock } from '../../../common/index.ts'
import { NativeBackend, type NativeBackendInit } from '../../../training/collectives/native/allreduce.ts'
import { arenaSizes } from '../../../training/collectives/runner.ts'
import { resizeArenas, TAIL, type TrainerArenas } from '../../../training/engines/arenas.ts'
import { type StrategyOptions, strategyNamed } from '../../../training/strategies/index.ts'
import { StrategyExecutor } from '../../../training/trainer/session/strategy-executor.ts'

export type RankInit = Pick<NativeBackendInit, 'generation' | 'members' | 'rank' | 'endpoint'> &
  Partial<NativeBackendInit> & {
    arenas: TrainerArenas
    options?: StrategyOptions
    buckets?: number[]
    /** Skips the negotiation, so that the allreduce runs over the channels. It must be equal on all ranks. */
    channelsOnly?: boolean
  }

export async function joinRank(init: RankInit) {
  const { generation, members, rank, endpoint, arenas, options = {}, buckets = [0], clock = systemClock } = init
  const strategy = strategyNamed('allreduce')
  const state = strategy.create(options)
  const layout = { size: arenas.parameters.length, tail: TAIL, optimizer: arenas.optimizer.length, buckets }
  const group = { job: 'test', generation, self: members[rank]!.trainer, members: [...members], rank, ...layout }
  const fault = (_trainer: string, error: Error) => {
    throw error
  }
  const defaults = { allowed: false, clock, logger: silentLogger, signal: new AbortController().signal, observer: { fault } }
  const backend = new NativeBackend({ ...defaults, ...init, array: arenas.gradients })
  if (!init.channelsOnly) await backend.negotiate(strategy.allreduces!(state, group, generation, 0)[0]!)
  resizeArenas(arenas, arenaSizes(strategy, state, group, backend))

  /** Runs `steps` steps. `compute` fills each bucket of the gradients, and `apply` is called with the sum in their place. */
  async function run(steps: number, loop: { compute(step: number, from: number): unknown; apply(): void }): Promise<void> {
    const peers = { channel: (trainer: string) => endpoint.channel(trainer), send() {} }
    const executor = new StrategyExecutor(strategy, state, { peers, arenas, clock, random: createRng(1), loop: { ...loop, fault } })
    executor.start(group, 0, backend)
    for (let step = await executor.nextStep(); step !== undefined && step <= steps; step = await executor.nextStep()) {
      for (const from of buckets) {
        await loop.compute(step, from)
        if (from > 0) executor.event({ type: 'ready', generation, step, from })
      }
      for await (const updates of executor.exchange({ type: 'gradients', generation, step, samples: 1, rate: 1 })) {
        for (const _update of updates) loop.apply()
      }
    }
    executor.freeze()
  }
  return { backend, run }
}
