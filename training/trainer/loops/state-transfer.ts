// The I/O of a state transfer. `Generation` decides what to transfer and when.
import type { BulkChannel } from '../../../mesh/bulk/index.ts'
import { resizeOptimizer, type StateArenas } from '../../engines/arenas.ts'
import type { ResidentArena } from '../../engines/engine.ts'
import { strategyNamed } from '../../strategies/index.ts'
import { isDeviceHash } from '../run/state-name.ts'
import { claimArenas } from '../run/state-readers.ts'
import type { SessionInit } from '../session/session.ts'
import type { Generation } from './generations-core.ts'
import { fetchPieces, StateDonor } from './joining/state-pieces.ts'

/** The receiver's link is the limit, so more donors would only add connections that can be slow. */
const MAX_DONORS = 4

/** Brings the run to the generation's starting state. @param donor - see {@link Generation.acquireState} */
export async function acquireState(init: SessionInit, generation: Generation, donor?: string): Promise<void> {
  const { run, initialState } = init
  // The previous generation may still be writing a checkpoint or the model straight from the arenas.
  await claimArenas(run, generation.record.generation)
  generation.signal.throwIfAborted()
  const { forwarder } = generation
  const tasks = generation.acquireState(run, forwarder ?? donor)
  for (let next = tasks.next(); !next.done;) {
    const task = next.value
    if (task.type !== 'hash') run.stateName.start = undefined
    try {
      if (task.type === 'load') await initialState.load(task.checkpoint, generation.signal)
      if (task.type === 'fetch') {
        initialState.isPreloaded = false
        const donors = forwarder === undefined ? donorsOf(generation, task.donor) : [forwarder]
        const { record, signal } = generation
        const key = `generation ${record.generation} from ${record.resume.hash}`
        await run.receiveState({ key, hashed: record.resume, signal }, isThere => fetchPieces(init, generation, donors, isThere))
        if (!signal.aborted) run.stateName.start = record.resume
      }
    } finally {
      if (task.type === 'load' || task.type === 'fetch') run.device.changed()
    }
    next = tasks.next(task.type === 'hash' ? await run.stateName.like(generation.record.resume.hash) : undefined)
  }
  run.stateName.start = generation.record.resume
}

/** Copies the state from the device, unless this trainer will neither send it nor have it replaced. */
export async function downloadForStart(run: SessionInit['run'], generation: Generation, arenas: ResidentArena[]): Promise<void> {
  const { resume } = generation.record
  await (staysOnDevice(generation) ? run.device.idle() : run.device.toHost(arenas))
  const isNamed = isDeviceHash(resume.hash) && resume.from.includes(generation.self) && run.device.current
  if (isNamed) run.engine.script?.sharedState?.noteHash(resume, run.arenas)
}

function staysOnDevice({ whole, record, self }: Generation): boolean {
  const { hash, from } = record.resume
  if (!isDeviceHash(hash) || !from.includes(self)) return false
  const asks = (trainer: string, rank: number) => donorsOf({ whole, record, self: trainer }, from[rank % from.length]).includes(self)
  return !record.members.some(({ trainer }, rank) => !from.includes(trainer) && asks(trainer, rank))
}

/** Returns the members that can send pieces of the state of `chosen`. If some are on this trainer's node, the network is not needed. */
function donorsOf({ whole, record, self }: Pick<Generation, 'whole' | 'record' | 'self'>, chosen: string): string[] {
  const { from, origin } = record.resume
  // Only a hash of the whole state shows that the pieces of several members fit together.
  const areEqual = origin === undefined && !strategyNamed(record.algorithm).rounds
  const first = from.indexOf(chosen)
  const members = new Map(whole.members.map(member => [member.trainer, member]))
  const holders = areEqual ? [...from.slice(first), ...from.slice(0, first)] : [chosen]
  const donors = holders.filter(trainer => members.has(trainer))
  const near = donors.filter(trainer => members.get(trainer)!.node === members.get(self)!.node)
  // A hash from the devices says nothing about the bytes of two copies on the host.
  return (near.length > 0 ? near : donors).slice(0, isDeviceHash(record.resume.hash) ? 1 : MAX_DONORS)
}

/** Offers the starting state to the other members. Pass their requests for pieces to the result, which is undefined if none can come. */
export function offerState(init: SessionInit, generation: Generation, arenas: StateArenas): StateDonor | undefined {
  generation.started = true
  return generation.isDonor && !staysOnDevice(generation) ? new StateDonor(init, generation, arenas) : undefined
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
