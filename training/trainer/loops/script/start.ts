// A script makes its initial state itself, so its trainers may start from different ones.
import { transferName } from '../../../collectives/collective.ts'
import { bytesOf } from '../../../engines/arenas.ts'
import type { SessionInit } from '../../session/session.ts'
import { sendersOf } from '../joining/spread-core.ts'
import { receiveOptimizerSize, sendOptimizerSize } from '../state-transfer.ts'
import { channelTo } from '../with-channel.ts'

/** The length of a state hash. */
const HASH_BYTES = 8

/**
 * Gives all trainers the state of the first one, as DistributedDataParallel does. They usually have it already, and only compare a hash.
 *
 * @param timeoutMs - how long to wait for the other side to begin. Without it, a large group passes the state along a tree.
 */
export async function startFromFirstTrainer(
  { run, peers }: SessionInit,
  trainers: string[],
  generation: number,
  signal: AbortSignal,
  timeoutMs?: number
): Promise<void> {
  const [first, ...others] = trainers
  // A state of a fixed size follows from the seed.
  if (others.length === 0 || !run.engine.state.isResizable) return
  const id = (name: string) => transferName(generation, `start/${name}`)
  const hash = Buffer.from(await run.hash())
  const beginning = { signal: timeoutMs === undefined ? signal : AbortSignal.any([signal, AbortSignal.timeout(timeoutMs)]) }

  const wanted = first === peers.self ? hash : Buffer.alloc(HASH_BYTES)

  async function receiveFrom(trainer: string): Promise<void> {
    const channel = channelTo(peers, trainer)
    await channel.receive(id('hash'), wanted, beginning)
    await channel.send(id('differs'), Uint8Array.of(Number(!wanted.equals(hash))), { signal })
    if (wanted.equals(hash)) return
    // A partial state must never be reported in a vote.
    signal.throwIfAborted()
    run.initialised = false
    run.engine.script!.invalidate()
    const hashed = { step: run.progress.step, hash: String(wanted) }
    await run.receiveState({ key: id(hashed.hash), hashed, signal }, async () => {
      await receiveOptimizerSize(run, channel, id('size'), signal)
      for (const arena of ['parameters', 'optimizer'] as const) await channel.receive(id(arena), bytesOf(run.arenas[arena]), { signal })
    })
    signal.throwIfAborted()
    run.initialised = true
  }

  async function sendTo(trainer: string): Promise<void> {
    const [channel, differs] = [channelTo(peers, trainer), new Uint8Array(1)]
    await Promise.all([channel.send(id('hash'), wanted, beginning), channel.receive(id('differs'), differs, beginning)])
    if (differs[0] === 0) return
    await sendOptimizerSize(run, channel, id('size'), signal, run.arenas.optimizer.length)
    for (const arena of ['parameters', 'optimizer'] as const) await channel.send(id(arena), bytesOf(run.arenas[arena]), { signal })
  }

  const tree = sendersOf([first!], others)
  const senderOf = (trainer: string) => (timeoutMs === undefined ? tree.get(trainer)! : first!)
  if (first !== peers.self) await receiveFrom(senderOf(peers.self))
  const receivers = others.filter(trainer => senderOf(trainer) === peers.self)
  // The arenas must not change while any transfer still reads them.
  for (const result of await Promise.allSettled(receivers.map(sendTo))) if (result.status === 'rejected') throw result.reason
}
