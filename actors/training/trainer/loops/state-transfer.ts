// The I/O of a state transfer. `Generation` decides what to transfer and when.
import { AbortedError, repeat } from '../../../../common/index.ts'
import type { BulkChannel } from '../../../../mesh/bulk/index.ts'
import { transferName } from '../../collectives/collective.ts'
import { bytesOf, resizeOptimizer, type StateArenas } from '../../engines/arenas.ts'
import { strategyNamed } from '../../strategies/index.ts'
import { claimArenas } from '../run/state-readers.ts'
import type { SessionInit } from '../session/session.ts'
import type { Generation } from './generations-core.ts'

const REQUEST_INTERVAL_MS = 500

/** Brings the run to the generation's starting state. @param donor - see {@link Generation.acquireState} */
export async function acquireState(init: SessionInit, generation: Generation, donor?: string): Promise<void> {
  const { run, initialState } = init
  // The previous generation may still be writing a checkpoint or the model straight from the arenas.
  await claimArenas(run, generation.record.generation)
  generation.signal.throwIfAborted()
  const tasks = generation.acquireState(run, donor)
  for (let next = tasks.next(); !next.done; ) {
    const task = next.value
    try {
      if (task.type === 'load') await initialState.load(task.checkpoint, generation.signal)
      if (task.type === 'fetch') {
        initialState.isPreloaded = false
        await fetchState(init, generation, task.donor)
      }
    } finally {
      if (task.type === 'load' || task.type === 'fetch') run.device.changed()
    }
    next = tasks.next(task.type === 'hash' ? await run.hash(strategyNamed(generation.record.algorithm).rounds) : undefined)
  }
}

async function fetchState({ run, peers, coordinator, clock, logger }: SessionInit, generation: Generation, donor: string): Promise<void> {
  const { record, signal } = generation
  logger.debug(`fetching the state of step ${record.resume.step} from ${donor}`)
  const channel = peers.channel(donor)
  if (channel === undefined) throw new AbortedError(`the channel to ${donor} has closed`)
  const receive = async () => {
    await receiveOptimizerSize(run, channel, sizeId(generation), signal)
    await Promise.all(transfersOf(generation, run.arenas, run.scaler?.state).map(({ id, bytes }) => channel.receive(id, bytes, { signal })))
  }
  const receiving = receive()
  const request = () => peers.send(donor, { type: 'state', generation: record.generation })
  request()
  const cancel = repeat(clock, REQUEST_INTERVAL_MS, request)
  try {
    await receiving
  } catch (error) {
    if (!signal.aborted) coordinator.reportFault(error as Error, donor)
    throw error
  } finally {
    cancel()
  }
}

/** Sends the starting state to a member. The arenas need no copy, because no step is committed until the receiver takes part. */
export function sendState({ run, peers, coordinator }: SessionInit, generation: Generation, to: string, arenas: StateArenas): void {
  const { signal } = generation
  const channel = peers.channel(to)
  if (channel === undefined) return
  Promise.all([
    sendOptimizerSize(run, channel, sizeId(generation), signal, arenas.optimizer.length),
    ...transfersOf(generation, arenas, run.scaler?.state.slice()).map(({ id, bytes }) => channel.send(id, bytes, { signal }))
  ]).catch(error => signal.aborted || coordinator.reportFault(error, to))
}

/** Sends the length of an `optimizer` arena ahead of its values, if that length varies. */
export async function sendOptimizerSize(
  run: SessionInit['run'],
  channel: BulkChannel,
  id: string,
  signal: AbortSignal,
  floats = run.sizes.optimizer
): Promise<void> {
  if (run.engine.state.isResizable) await channel.send(id, new Uint8Array(Float64Array.of(floats).buffer), { signal })
}

/** Gives the run's `optimizer` arena the length from {@link sendOptimizerSize}. */
export async function receiveOptimizerSize(run: SessionInit['run'], channel: BulkChannel, id: string, signal: AbortSignal): Promise<void> {
  if (!run.engine.state.isResizable) return
  const size = new Float64Array(1)
  await channel.receive(id, new Uint8Array(size.buffer), { signal })
  signal.throwIfAborted()
  resizeOptimizer(run.arenas, size[0]!)
}

const sizeId = ({ record }: Generation): string => transferName(record.generation, 'state/size')

function transfersOf(
  { record }: Generation,
  { parameters, optimizer, state }: StateArenas,
  scaler = new Float32Array(0)
): { id: string; bytes: Uint8Array }[] {
  const arenas = Object.entries({ parameters, optimizer, strategy: state, scaler }).filter(([, arena]) => arena.length > 0)
  return arenas.map(([name, arena]) => ({ id: transferName(record.generation, `state/${name}`), bytes: bytesOf(arena) }))
}
