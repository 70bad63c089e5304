// Copies a generation's starting state in pieces. The receiver asks each donor for the next piece when one has arrived, so a fast donor
// sends more of them. A donor answers with the piece's length and then with its bytes, which are compressed if they are fewer than usual.
import { setMaxListeners } from 'node:events'
import { MalformedError, repeat } from '../../../../common/index.ts'
import { counted, bytes as formatBytes, time } from '../../../../common/text/index.ts'
import type { BulkChannel } from '../../../../mesh/bulk/index.ts'
import { transferName } from '../../../collectives/collective.ts'
import { bytesOf, resizeOptimizer, type StateArenas } from '../../../engines/arenas.ts'
import { encodeMessage, type PieceMessage } from '../../network/messages.ts'
import type { SessionInit } from '../../session/session.ts'
import type { Generation } from '../generations-core.ts'
import { withChannel } from '../with-channel.ts'
import { packFloats, unpackFloats } from './float-packing.ts'
import { SlowLinkWatch } from './slow-link.ts'

const PIECE_FLOATS = 2 ** 18
/** This many pieces are on their way to a receiver at once, which fills a link of 1 Gbit/s with a round trip of 50 ms. */
const WINDOW = 16
/** In the place of a piece's index, this asks for the length of the `optimizer` arena. The answer shows that the donor is ready. */
const OPENING = 2 ** 32
/** A donor ignores requests until it has reached the starting state, so the opening is repeated. */
const OPENING_INTERVAL_MS = 50
/** One in this many pieces is compressed even on a fast link, to measure the time for that. The first ones run code that is still cold. */
const TRIAL_INTERVAL = 16
/** A donor with more unacknowledged pieces sends further ones from its arenas, which takes no memory. */
const MAX_PACKED = 4 * WINDOW
/** A copy that takes this long is named in the job's log, because it holds up a step. */
const LOGGED_COPY_MS = 2000

/** Cuts a state into the pieces that all donors have in common, and those that may differ between them. */
function piecesOf({ parameters, optimizer, state }: StateArenas, scaler: Float32Array = new Float32Array(0)) {
  const cut = (arena: Float32Array) =>
    Array.from({ length: Math.ceil(arena.length / PIECE_FLOATS) }, (_, i) => arena.subarray(i * PIECE_FLOATS, (i + 1) * PIECE_FLOATS))
  const common = [parameters, optimizer].flatMap(cut)
  return { pieces: [...common, ...[state, scaler].flatMap(cut)], common: common.length }
}

const idOf = ({ record }: Generation, index: number, what: 'length' | 'bytes') => transferName(record.generation, `piece/${index}/${what}`)

/**
 * Overwrites the run's arenas with the donors' state. A failure is reported, and then this rejects once the generation has ended.
 *
 * @param donors - they must have the same parameters and optimizer state. The strategy's state comes from the first.
 * @param hasCommon - whether the run has those two already
 */
export async function fetchPieces(init: SessionInit, generation: Generation, donors: readonly string[], hasCommon = false): Promise<void> {
  const { run, peers, clock } = init
  const { record, signal } = generation
  setMaxListeners(0, signal)
  const request = (index: number): PieceMessage => ({ type: 'piece', generation: record.generation, index })
  const receiveLength = async (channel: BulkChannel, index: number): Promise<number> => {
    const length = new Float64Array(1)
    channel.message(encodeMessage(request(index)))
    await channel.receive(idOf(generation, index, 'length'), new Uint8Array(length.buffer), { signal })
    signal.throwIfAborted()
    if (!Number.isSafeInteger(length[0]) || length[0] < 0) throw new MalformedError(`${channel.peer} has sent no length of its state`)
    return length[0]
  }
  const withEachDonor = (transfer: (channel: BulkChannel) => Promise<unknown>) =>
    Promise.all(donors.map(donor => withChannel(init, signal, donor, transfer)))

  await withEachDonor(async channel => {
    const cancel = repeat(clock, OPENING_INTERVAL_MS, () => peers.send(channel.peer, request(OPENING)))
    const floats = await receiveLength(channel, OPENING).finally(cancel)
    if (run.engine.state.isResizable) resizeOptimizer(run.arenas, floats)
  })

  const { pieces, common } = piecesOf(run.arenas, run.scaler?.state)
  const watch = new SlowLinkWatch(init)
  const began = clock.now()
  let received = 0
  const receive = async (channel: BulkChannel, index: number): Promise<number> => {
    const piece = pieces[index]
    const length = await receiveLength(channel, index)
    const isPacked = length < piece.byteLength
    const bytes = isPacked ? new Uint8Array(length) : bytesOf(piece)
    await channel.receive(idOf(generation, index, 'bytes'), bytes, { signal })
    if (isPacked) await unpackFloats(bytes, piece, signal)
    received += length
    return length
  }
  let next = hasCommon ? common : 0
  const keepAsking = async (channel: BulkChannel): Promise<void> => {
    while (next < (channel.peer === donors[0] ? pieces.length : common)) await watch.during(receive(channel, next++))
  }
  await withEachDonor(channel => Promise.all(Array.from({ length: Math.ceil(WINDOW / donors.length) }, () => keepAsking(channel))))

  const ms = clock.now() - began
  if (ms < LOGGED_COPY_MS) return
  const { node } = record.members[generation.rank]
  const message = `${node} has copied the state from ${counted(donors.length, 'trainer')}: ${formatBytes(received)} in ${time(ms)}`
  init.reporter.event({ type: 'log', level: 'info', message, node })
}

/** What a donor knows of one receiver. */
interface Receiver {
  requested: Set<number>
  isRemote: boolean
  /** When it first asked, and how many pieces it has acknowledged since. */
  since: number
  acknowledged: number
}

/** Answers the requests of {@link fetchPieces}. The arenas need no copy, because no step is committed until the receivers take part. */
export class StateDonor {
  readonly #init: SessionInit
  readonly #generation: Generation
  readonly #optimizerFloats: number
  readonly #receivers = new Map<string, Receiver>()
  readonly #watch: SlowLinkWatch
  readonly #pieces: Float32Array[]
  /** The shortest time that a piece has taken to compress. The others have also waited for a thread. */
  #packingMs = Number.POSITIVE_INFINITY
  #open = 0

  constructor(init: SessionInit, generation: Generation, arenas: StateArenas) {
    this.#init = init
    this.#generation = generation
    this.#optimizerFloats = arenas.optimizer.length
    this.#pieces = piecesOf(arenas, init.run.scaler?.state.slice()).pieces
    this.#watch = new SlowLinkWatch(init)
    setMaxListeners(0, generation.signal)
  }

  /** @throws MalformedError if there is no such piece */
  requested(from: string, { generation, index }: PieceMessage): void {
    const { whole, self, signal } = this.#generation
    if (generation !== whole.generation || !this.#generation.includes(from)) return
    const nodeOf = (trainer: string) => whole.members.find(member => member.trainer === trainer)?.node
    const receiver = this.#receivers.get(from) ?? {
      requested: new Set(),
      isRemote: nodeOf(from) !== nodeOf(self),
      since: this.#init.clock.now(),
      acknowledged: 0
    }
    this.#receivers.set(from, receiver)
    if (receiver.requested.has(index)) return
    if (index !== OPENING && index >= this.#pieces.length) throw new MalformedError(`the state has no piece ${index}`)
    receiver.requested.add(index)
    const answer = (channel: BulkChannel) =>
      index === OPENING ? this.#sendLength(channel, index, this.#optimizerFloats) : this.#watch.during(this.#send(channel, index, receiver))
    // It has reported a failure before it rejects.
    withChannel(this.#init, signal, from, answer).catch(() => {})
  }

  async #send(channel: BulkChannel, index: number, receiver: Receiver): Promise<number> {
    const { clock } = this.#init
    const { signal } = this.#generation
    let bytes = bytesOf(this.#pieces[index])
    this.#open++
    if (this.#packsFor(receiver)) {
      const began = clock.now()
      const packed = await packFloats(this.#pieces[index])
      this.#packingMs = Math.min(this.#packingMs, clock.now() - began)
      if (packed.length < bytes.length) bytes = packed
    }
    signal.throwIfAborted()
    await Promise.all([
      this.#sendLength(channel, index, bytes.length),
      channel.send(idOf(this.#generation, index, 'bytes'), bytes, { signal })
    ])
    this.#open--
    receiver.acknowledged++
    return bytes.length
  }

  /** Compression pays as long as the link needs more time for a piece than the CPUs at its two ends do. */
  #packsFor({ isRemote, since, acknowledged, requested }: Receiver): boolean {
    if (!isRemote || this.#open > MAX_PACKED) return false
    if (acknowledged === 0 || requested.size % TRIAL_INTERVAL === 0) return true
    return (this.#init.clock.now() - since) / acknowledged > 2 * this.#packingMs
  }

  #sendLength(channel: BulkChannel, index: number, length: number): Promise<void> {
    const { signal } = this.#generation
    return channel.send(idOf(this.#generation, index, 'length'), new Uint8Array(Float64Array.of(length).buffer), { signal })
  }
}
