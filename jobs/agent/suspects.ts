// Gradients can fill a link so that TCP needs seconds to repeat a lost probe. They also show that their sender is alive.
import { pause } from '../../common/index.ts'
import { overload } from '../../mesh/index.ts'
import type { WorkerState } from '../worker.ts'
import type { AgentContext } from './local-job.ts'

const POLL_INTERVAL_MS = 100
const STATUS_TIMEOUT_MS = 500
/** The limits of the time that a suspect has to answer after its last data. */
const MIN_GRACE_MS = 1500
const MAX_GRACE_MS = 10_000
/** After this long, the timeouts of connections and heartbeats are near too. */
const SLOW_LINK_AFTER_MS = 2000
/** A node that hangs while its workers run on must not keep its actors forever. */
const MAX_SUSPICION_MS = 60_000

type Context = Pick<AgentContext, 'mesh' | 'clock' | 'jobs' | 'closed'>

/** Postpones the verdict on a suspect while this node's workers exchange data with its workers. @returns a function that ends that */
export function vouchForSenders(node: Context): () => void {
  const suspicions = new Map<string, AbortController>()
  return node.mesh.onMembers(({ change, member: { peer } }) => {
    suspicions.get(peer)?.abort()
    suspicions.delete(peer)
    if (change !== 'suspect') return
    const suspicion = new AbortController()
    suspicions.set(peer, suspicion)
    const signal = AbortSignal.any([suspicion.signal, node.closed])
    for (const { host } of [...node.jobs.values()].flatMap(job => [...job.workers.values()])) {
      const read = async (): Promise<number | undefined> => {
        // A worker that does not answer gives no evidence.
        const state = await host.call('status', null, node.mesh.peer, { deadline: STATUS_TIMEOUT_MS }).catch(() => undefined)
        return (state as WorkerState | undefined)?.traffic?.[peer]
      }
      // It rejects when the suspicion ends.
      if (host.ready) watch(node, peer, read, signal).catch(() => {})
    }
  })
}

async function watch({ mesh, clock }: Context, peer: string, read: () => Promise<number | undefined>, signal: AbortSignal): Promise<void> {
  const began = clock.now()
  let before = await read()
  while (clock.now() - began < MAX_SUSPICION_MS) {
    await pause(clock, POLL_INTERVAL_MS, signal)
    const traffic = await read()
    if (traffic !== undefined && before !== undefined && traffic > before) {
      const silentMs = clock.now() - began
      if (silentMs > SLOW_LINK_AFTER_MS) overload.noteSlowLink()
      // TCP doubles its delay with each loss, so its next attempt may be as far off as the silence is long.
      mesh.membership.vouch(peer, Math.min(MAX_GRACE_MS, MIN_GRACE_MS + silentMs) / overload.factor())
    }
    before = traffic ?? before
  }
}
