// A script makes its initial state itself, and the size of that state varies. These are the transfers that follow from that.
import { UnreachableError } from '../../../common/index.ts'
import type { GroupRecord } from '../../jobs/records.ts'
import { transferName } from '../collectives/collective.ts'
import { bytesOf, resizeOptimizer } from '../engines/arenas.ts'
import type { TrainingRun } from '../trainer/run/run.ts'
import type { SessionInit } from '../trainer/session/session.ts'

type Channel = NonNullable<ReturnType<SessionInit['peers']['channel']>>

/** The length of a state hash. */
const HASH_BYTES = 8

export function encodeOptimizerSize({ optimizer }: { optimizer: Float32Array }): Uint8Array {
  return new Uint8Array(Float64Array.of(optimizer.length).buffer)
}

/** Receives the result of {@link encodeOptimizerSize}, and gives the run's `optimizer` arena that size. */
export async function receiveOptimizerSize(run: TrainingRun, channel: Channel, id: string, signal: AbortSignal): Promise<void> {
  const size = new Float64Array(1)
  await channel.receive(id, new Uint8Array(size.buffer), { signal })
  signal.throwIfAborted()
  resizeOptimizer(run.arenas, size[0]!)
}

/** Whether a generation starts from the states that the trainers' scripts have made themselves. */
export function isScriptStart({ engine, job }: TrainingRun, { from, checkpoint }: GroupRecord['resume']): boolean {
  return engine.script !== undefined && from.length === 0 && checkpoint === undefined && job.resume === undefined
}

/**
 * Gives all trainers the state of the first one, as DistributedDataParallel does. They usually have it already, and only compare a hash.
 *
 * @param timeoutMs - how long to wait for the other side to begin
 */
export async function startFromFirstTrainer(
  { run, peers }: SessionInit,
  trainers: string[],
  generation: number,
  signal: AbortSignal,
  timeoutMs?: number
): Promise<void> {
  const [first, ...others] = trainers
  if (others.length === 0) return
  const id = (name: string) => transferName(generation, `start/${name}`)
  const channelTo = (trainer: string): Channel => {
    const channel = peers.channel(trainer)
    if (channel === undefined) throw new UnreachableError(`the channel to ${trainer} has closed`)
    return channel
  }
  const hash = Buffer.from(await run.hash())
  const beginning = { signal: timeoutMs === undefined ? signal : AbortSignal.any([signal, AbortSignal.timeout(timeoutMs)]) }

  if (first === peers.self) {
    const sendTo = async (trainer: string) => {
      const [channel, differs] = [channelTo(trainer), new Uint8Array(1)]
      await Promise.all([channel.send(id('hash'), hash, beginning), channel.receive(id('differs'), differs, beginning)])
      if (differs[0] === 0) return
      await channel.send(id('size'), encodeOptimizerSize(run.arenas), { signal })
      for (const arena of ['parameters', 'optimizer'] as const) await channel.send(id(arena), bytesOf(run.arenas[arena]), { signal })
    }
    // The arenas must not change while any transfer still reads them.
    for (const result of await Promise.allSettled(others.map(sendTo))) if (result.status === 'rejected') throw result.reason
    return
  }

  const [channel, wanted] = [channelTo(first!), Buffer.alloc(HASH_BYTES)]
  await channel.receive(id('hash'), wanted, beginning)
  await channel.send(id('differs'), Uint8Array.of(Number(!wanted.equals(hash))), { signal })
  if (wanted.equals(hash)) return
  // A partial state must never be reported in a vote.
  signal.throwIfAborted()
  run.initialised = false
  run.engine.script!.invalidate()
  await receiveOptimizerSize(run, channel, id('size'), signal)
  for (const arena of ['parameters', 'optimizer'] as const) await channel.receive(id(arena), bytesOf(run.arenas[arena]), { signal })
  signal.throwIfAborted()
  run.initialised = true
}
