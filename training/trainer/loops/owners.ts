// Chooses the hooks for the owner of an engine's loop. Those of the trainer's own loop have little to do, and are written here.

import type { SessionInit } from '../session/session.ts'
import { BatchStatistics } from './batch-statistics.ts'
import type { AsynchronousHooks, SynchronousHooks, SynchronousHost } from './hooks.ts'
import { AsynchronousScript } from './script/asynchronous.ts'
import { SynchronousScript } from './script/synchronous.ts'

/** @param before - the hooks of the previous generation */
export function synchronousHooks(init: SessionInit, host: SynchronousHost, before?: SynchronousHooks): SynchronousHooks {
  const { engine, job, device } = init.run
  if (engine.loop.name === 'script') return new SynchronousScript(init, host)
  const statistics = job.spec.syncBatchNorm ? new BatchStatistics(init, host.generation, before?.statistics) : undefined
  return {
    statistics,
    connected: async () => await statistics?.begin(),
    async stateAcquired() {},
    starting: () => device.changed(),
    async beforeFirstStep() {},
    async beforeStep() {},
    sumsDuring: step => statistics && (values => statistics.allreduce(step, values, host.nodeMembers())),
    computed: (step, samples) => statistics?.finish(step, samples)
  }
}

/** @param signal - aborted when the session ends */
export function asynchronousHooks(init: SessionInit, signal: AbortSignal): AsynchronousHooks {
  if (init.run.engine.loop.name === 'script') return new AsynchronousScript(init, signal)
  return { async acquireState() {}, stateRequested() {}, pace: () => false, beforeStep() {}, afterStep: () => false }
}
