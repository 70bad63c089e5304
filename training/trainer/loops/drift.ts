import { cpus } from 'node:os'
import { matesOf, referenceOrder, replicaMembers } from '../../../jobs/records.ts'
import type { BulkChannel } from '../../../mesh/bulk/index.ts'
import { transferName } from '../../collectives/collective.ts'
import { bytesOf, stateHash } from '../../engines/arenas.ts'
import { nextTurn } from '../../engines/sliced-work.ts'
import type { Announcements } from '../network/ask-peers.ts'
import { type DriftMessage, encodeMessage } from '../network/messages.ts'
import type { TrainingRun } from '../run/run.ts'
import { isDeviceHash, NO_DIGEST } from '../run/state-name.ts'
import type { SessionInit } from '../session/session.ts'
import { Offers } from './devices/offers.ts'
import type { Generation } from './generations-core.ts'
import { receiveOptimizerSize, sendOptimizerSize } from './state-transfer.ts'
import { untilGenerationEnds, withChannel } from './with-channel.ts'

/** The state is copied in parts of this many floats, so that the receiver needs little extra memory. */
const PART_FLOATS = 2 ** 22
/** Only the parts that differ are copied. A state has about this many, unless they would be smaller or larger than the limits. */
const COMPARED_PARTS = 256
const MIN_PART_FLOATS = 2 ** 14
/** A difference above this fraction of the largest parameter is more than rounding. */
const SUSPICIOUS_DRIFT = 1e-2
/** The same for a script's parameters in float32, whose difference stops the job. */
const SUSPICIOUS_SCRIPT_DRIFT = 1e-4
/** The bits of a float32 that are 0 in every number of 16 bits. */
const LOW_BITS = 0x1fff
/** The length of a state hash. */
const HASH_BYTES = 8

const SCRIPT_CAUSE = 'unless the devices round differently, the script updates the model with something that only one trainer has'
const UPDATE_CAUSE = 'the script updates the model with something that only one trainer has, so use step.loss or job.mean()'

/** The update of the job's own optimizer, which gives the same bits on every CPU. */
const HOST = 'host'
/** The update on a GPU, of which nothing is assumed. */
const DEVICE = 'device'
/** The same, by an engine that can hash its state there. */
const HASHING_DEVICE = 'hashing device'

function updateKindOf({ engine }: TrainingRun): string {
  if (engine.device.resident === undefined && engine.update.optimizer === undefined) return HOST
  if (engine.device.resident?.digest !== undefined) return HASHING_DEVICE
  // A script may do anything between two steps.
  if (engine.loop.callsOptimizer) return DEVICE
  // An engine's own optimizer may choose its instructions by the processor.
  return engine.device.copied === undefined ? `engine on ${cpus()[0]?.model}` : DEVICE
}

async function hashEach(parts: readonly { values: Float32Array }[], signal: AbortSignal): Promise<string[]> {
  const hashes: string[] = []
  for (const { values } of parts) {
    signal.throwIfAborted()
    hashes.push(await stateHash(values))
    await nextTurn()
  }
  return hashes
}

/** How a follower's parameters differed from the reference's. */
interface Drift {
  difference: number
  /** The largest parameter in the parts that differed. */
  largest: number
  /** Whether all that differed have 16 bits, so that rounding changes them more. */
  isHalf: boolean
}

export interface DriftInit extends SessionInit {
  /** Without it, the replicas are not compared. */
  updateKinds?: Announcements
  /** The number of steps between two checks. @default as the loop's owner says */
  driftInterval?: number
}

/**
 * Keeps replicas equal that apply the same sum of gradients with different rounding, such as a CPU and a GPU. One object serves one
 * generation of a job whose ranks apply every step together.
 *
 * The reference is a script's main trainer, unless that has just joined. In any other job it is the first rank that updates on the host,
 * or else rank 0. A rank that may round differently is a follower. At an interval it sends the reference a request, receives the hash of
 * its state, and if its own hash differs, copies the parts that do. The reference does not pause: it cannot apply the next step before the
 * follower has contributed to it, so its state stays as it is. Other ranks do nothing.
 *
 * If the generation ends during a copy, the follower holds parts of two replicas of the same step. That is as valid as either of them, and
 * the next generation starts by making all replicas equal.
 */
export class DriftCheck {
  readonly #init: DriftInit
  readonly #generation: Generation
  readonly #kind: string
  /** The trainer to compare with. It is set on followers only. */
  #reference: string | undefined
  #hashesOnDevices = false
  /** The followers whose request waits until this rank has applied that step too. */
  readonly #requests = new Map<string, DriftMessage>()
  #hash: { step: number; value: Promise<string> } | undefined
  #partHashes: { step: number; value: Promise<string[]> } | undefined
  /** The largest relative difference that has been logged. */
  #reported: number
  /** Whether this trainer has ended the previous generation between two steps, where all replicas should be equal. */
  readonly #hasPaused: boolean

  /** @param before - the object of the previous generation */
  constructor(init: DriftInit, generation: Generation, before?: DriftCheck) {
    this.#init = init
    this.#generation = generation
    this.#kind = updateKindOf(init.run)
    this.#reported = before === undefined ? -1 : before.#reported
    this.#hasPaused = before === undefined ? false : before.#generation.pause.isReached
    init.updateKinds?.announce(this.#kind)
  }

  /** Finds out whether this rank is a follower. Call it before the state is acquired. */
  async begin(): Promise<void> {
    const { updateKinds, peers, run } = this.#init
    const { record, rank, signal } = this.#generation
    if (this.#kind === HOST || updateKinds === undefined) return
    const trainers = record.members.map(member => member.trainer)
    const kinds = (await updateKinds.ask(trainers.toSpliced(rank, 1), signal)).toSpliced(rank, 0, this.#kind)
    const reference = run.job.script !== undefined ? this.#mainRank() : Math.max(0, kinds.indexOf(HOST))
    if (trainers[reference] !== peers.self && ([DEVICE, HASHING_DEVICE].includes(this.#kind) || this.#kind !== kinds[reference]))
      this.#reference = trainers[reference]
    this.#hashesOnDevices = kinds.every(kind => kind === HASHING_DEVICE)
    if (run.engine.loop.callsOptimizer && run.part === undefined) await this.#reportReplacement()
    run.stateName.isOnDevices = this.#hashesOnDevices
  }

  /** All parts of a split model must follow the same replica. */
  #mainRank(): number {
    const { whole, record } = this.#generation
    const members = this.#init.run.part === undefined ? record.members : replicaMembers(whole).filter(member => member.part === 0)
    const [main] = referenceOrder(this.#init.run.job, { ...whole, members })
    const replica = [main, ...matesOf(whole, main).map(mate => mate.trainer)]
    return record.members.findIndex(({ trainer }) => replica.includes(trainer))
  }

  /** A new generation also makes the replicas equal, so no later check would find what has differed until now. */
  async #reportReplacement(): Promise<void> {
    const { run, reporter } = this.#init
    const { record, rank, self } = this.#generation
    const { from, step, hash } = record.resume
    const hasTrained = run.initialised && run.memory.hasFitted && run.progress.step === step
    // A script whose pass has failed cannot hash on its device, so nothing shows that its state differs.
    if (isDeviceHash(hash) && run.engine.script?.undone !== undefined) return
    if (!hasTrained || from.length === 0 || from.includes(self) || (await run.stateName.like(hash)) === hash) return
    const message = `at step ${step}, the state of rank ${rank} differed from the one with which the job continues, and was replaced`
    if (this.#hasPaused) return reporter.warn(`${message}; ${SCRIPT_CAUSE}`)
    const text = `${message}; that is expected if the change of trainers has interrupted its step`
    reporter.event({ type: 'log', level: 'info', message: text, node: record.members[rank].node })
  }

  /** Returns true if all ranks have compared hashes from their devices, and need no {@link check}. All get the same answer. */
  async areEqualOnDevices(): Promise<boolean> {
    const { run } = this.#init
    if (!this.#hashesOnDevices) return false
    await run.device.idle()
    const own = await run.watchdog.watch('hashing its state', run.engine.device.resident!.digest!())
    const exchange = new Offers(this.#init, this.#generation).words(`digest/${run.progress.step}`, own)
    const all = await untilGenerationEnds(this.#init, this.#generation.signal, exchange)
    return own !== NO_DIGEST && all.every(digest => digest === own)
  }

  /** Whether {@link check} has to run before the next step, given whether that step is the job's last, or needs equal replicas. */
  isDue(isLast: boolean, isNeeded: boolean): boolean {
    const { run, driftInterval } = this.#init
    const { step } = run.progress
    return (
      this.#generation.record.members.length > 1 &&
      step > this.#generation.record.resume.step &&
      (isNeeded || (driftInterval === undefined ? run.engine.loop.checksDrift(step, isLast) : step % driftInterval === 0))
    )
  }

  /** Makes a follower's state equal to the reference's. A failed transfer is reported, which ends the generation. */
  async check(): Promise<void> {
    const { run } = this.#init
    const { record, signal } = this.#generation
    const reference = this.#reference
    if (reference === undefined) return
    const { step } = run.progress
    const own = await run.hash()
    await withChannel(this.#init, signal, reference, async channel => {
      channel.message(encodeMessage({ type: 'drift', generation: record.generation, step, hash: own }))
      const hash = Buffer.alloc(HASH_BYTES)
      await channel.receive(this.#transferId(step, 'hash'), hash, { signal })
      if (hash.toString() === own) return
      await run.receiveState({ key: this.#transferId(step, hash.toString()), keepsValues: true, signal }, async isThere => {
        const drift = await this.#copyFrom(channel, step)
        // Otherwise another trainer of this node has had the same repair, and has reported it.
        if (!isThere) this.#report(step, drift)
      })
    })
  }

  /** Overwrites the state with the reference's. */
  async #copyFrom(channel: BulkChannel, step: number): Promise<Drift> {
    const { run } = this.#init
    const { signal } = this.#generation
    await receiveOptimizerSize(run, channel, this.#transferId(step, 'size'), signal)
    let [difference, largest, bits] = [0, 0, 0]
    const buffer = new Float32Array(Math.min(PART_FLOATS, Math.max(run.sizes.size, run.sizes.optimizer)))
    const words = new Int32Array(buffer.buffer)
    for (const { id, arena, values } of await this.#partsToCopy(channel, step)) {
      const received = buffer.subarray(0, values.length)
      await channel.receive(id, bytesOf(received), { signal })
      // After the end of the generation, the state may already have been reported in a vote.
      signal.throwIfAborted()
      for (let i = 0; arena === 'parameters' && i < values.length; i++) {
        difference = Math.max(difference, Math.abs(values[i] - received[i]))
        largest = Math.max(largest, Math.abs(received[i]))
        if (values[i] !== received[i]) bits |= words[i]
      }
      values.set(received)
      run.device.changed([arena])
    }
    return { difference, largest, isHalf: (bits & LOW_BITS) === 0 }
  }

  /** Handles a follower's request. */
  requested(follower: string, request: DriftMessage): void {
    if (request.generation !== this.#generation.record.generation || !this.#generation.includes(follower)) return
    this.#requests.set(follower, request)
    this.applied()
  }

  /** Call it after each step that this rank has applied. */
  applied(): void {
    const { run, reporter } = this.#init
    const { signal } = this.#generation
    for (const [follower, { step, hash }] of this.#requests) {
      if (step !== run.progress.step || signal.aborted) continue
      this.#requests.delete(follower)
      this.#answer(follower, step, hash).catch(error => signal.aborted || reporter.failed(error))
    }
  }

  async #answer(follower: string, step: number, theirs: string): Promise<void> {
    const { signal } = this.#generation
    if (this.#hash?.step !== step) this.#hash = { step, value: this.#init.run.hash() }
    const hash = await this.#hash.value
    await withChannel(this.#init, signal, follower, async channel => {
      await channel.send(this.#transferId(step, 'hash'), Buffer.from(hash), { signal })
      if (hash === theirs) return
      await sendOptimizerSize(this.#init.run, channel, this.#transferId(step, 'size'), signal)
      const parts = await this.#partsToCopy(channel, step)
      await Promise.all(parts.map(({ id, values }) => channel.send(id, bytesOf(values), { signal })))
    })
  }

  /** Both sides call it, and get the same list. */
  async #partsToCopy(channel: BulkChannel, step: number) {
    const { sizes } = this.#init.run
    const { signal } = this.#generation
    const floats = Math.ceil((sizes.size + sizes.optimizer) / COMPARED_PARTS)
    const parts = this.#parts(step, Math.min(PART_FLOATS, Math.max(MIN_PART_FLOATS, floats)))
    if (this.#partHashes?.step !== step) this.#partHashes = { step, value: hashEach(parts, signal) }
    const own = await this.#partHashes.value
    const theirs = Buffer.alloc(HASH_BYTES * parts.length)
    const id = this.#transferId(step, 'parts')
    await Promise.all([channel.send(id, Buffer.from(own.join('')), { signal }), channel.receive(id, theirs, { signal })])
    return parts.filter((_, i) => own[i] !== theirs.toString('latin1', i * HASH_BYTES, (i + 1) * HASH_BYTES))
  }

  #parts(step: number, floats: number) {
    return (['parameters', 'optimizer'] as const).flatMap(arena => {
      const all = this.#init.run.arenas[arena]
      return Array.from({ length: Math.ceil(all.length / floats) }, (_, i) => ({
        id: this.#transferId(step, `${arena}/${i}`),
        arena,
        values: all.subarray(i * floats, (i + 1) * floats)
      }))
    })
  }

  #transferId(step: number, name: string): string {
    return transferName(this.#generation.record.generation, `drift/${step}/${name}`)
  }

  /** Unlike devices differ at every check, so only the first difference and much larger ones are logged. */
  #report(step: number, { difference, largest, isHalf }: Drift): void {
    const { reporter, run } = this.#init
    const { record, rank } = this.#generation
    const relative = difference / (largest || 1)
    if (relative <= 4 * this.#reported) return
    this.#reported = relative
    const message =
      `at step ${step}, the parameters of rank ${rank} differed from the reference replica by up to ` +
      `${difference.toPrecision(2)} and were resynchronized`
    if (run.engine.loop.callsOptimizer && relative === 0)
      reporter.warn(
        `at step ${step}, an optimizer or another attached object of rank ${rank} differed from the reference replica and was ` +
          'resynchronized; unless the devices round differently, the script updates it with something that only one trainer has'
      )
    else if (run.engine.loop.callsOptimizer && relative >= (isHalf ? SUSPICIOUS_DRIFT : SUSPICIOUS_SCRIPT_DRIFT))
      reporter.difference(`${message}; ${reporter.missedFiles ?? UPDATE_CAUSE}`)
    else if (relative < SUSPICIOUS_DRIFT)
      reporter.event({
        type: 'log',
        level: 'info',
        message: `${message}; unlike devices round differently`,
        node: record.members[rank].node
      })
    else reporter.warn(`${message}; that is more than rounding explains, so check the device with mesh doctor --gpu`)
  }
}
