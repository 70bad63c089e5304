// Compares a script's trainers before their gradients count. agreement-core.ts judges the results.
//
// 1. When a generation begins, its ranks tell each other whether they have agreed before. The first of those in the order of the main
//    trainers is the reference. If all have, nothing else happens.
// 2. The reference and the new ranks get a request `step` with `probe`, and reply with projections of a trial's gradient (probes.py).
// 3. The reference sends its probe and goes on. The others add no gradient and apply no step before they have judged it.
// 4. A rank whose gradient differs computes three more passes. Two run without restoring its variables in between, which shows a loss that
//    is random or remembers. The third flips the last significant bit of each weight, which shows how much rounding can explain.
//
// A term of the loss may be 0 at first. If the trainers start with different numbers in their variables or in their loss, or with other
// code, a job with allreduce therefore compares them again after 1, 4, 16 and so on steps, and before the last one.
import { z } from 'zod'
import { MalformedError } from '../../../../common/index.ts'
import { check, referenceOrder } from '../../../../jobs/records.ts'
import { transferName } from '../../../collectives/collective.ts'
import type { Batch, ProbeOptions, ProbeReply } from '../../../engines/engine.ts'
import { scriptLoopOf } from '../../../engines/pytorch/own-data.ts'
import type { TrainingRun } from '../../run/run.ts'
import type { SessionInit } from '../../session/session.ts'
import { Offers } from '../devices/offers.ts'
import type { SynchronousHost, TrainerComparison } from '../hooks.ts'
import { untilGenerationEnds, withChannel } from '../with-channel.ts'
import { hasOtherConstants, judge, otherVariables, type Probe, probeSchema, type Verdict } from './agreement-core.ts'

const MAX_PROBE_BYTES = 2 ** 24
const REMEDY =
  'give all trainers the same values: seed each generator that chooses one, such as the sampler of a search, attach what changes ' +
  'during training, and use the same packages and environment variables'

const offerSchema = z.object({ hasAgreed: z.boolean(), hasOtherNumbers: z.boolean(), samples: z.int().positive(), phases: z.int() })
const replySchema = z.object({ probe: probeSchema.optional(), probeObstacle: z.string().optional() })
type Reply = z.infer<typeof replySchema>

/** What a trainer remembers over the generations of a stage. */
interface History {
  /** The number of steps before its latest comparison. It is undefined while its gradients must not count. */
  agreedAt: number | undefined
  /** Whether any trainer has had other numbers than the reference, which may change its gradients later. */
  hasOtherNumbers: boolean
  /** The variables that differed when all scripts had only just started. Later, running losses differ too. */
  variables: string[] | undefined
  hasWarned: boolean
}

const histories = new WeakMap<TrainingRun, History>()

/** One object serves one generation. */
export class Agreement implements TrainerComparison {
  readonly #init: SessionInit
  readonly #host: SynchronousHost
  readonly #history: History
  #reference = ''
  /** The trainers that are compared with the reference before the next step. */
  #candidates: string[] = []
  /** The most samples that every trainer can compute at once. */
  #samples = 1
  /** Each phase has a loss of its own, so the first comparison takes this many steps. */
  #phases = 1
  #isStart = false
  /** Whether the ranks have yet to tell each other what the first comparison has shown. */
  #hasNews = false

  static of(init: SessionInit, host: SynchronousHost): Agreement | undefined {
    const { engine, part } = init.run
    const canProbe = engine.script?.probe !== undefined && engine.device.resident !== undefined && part === undefined
    return canProbe ? new Agreement(init, host) : undefined
  }

  private constructor(init: SessionInit, host: SynchronousHost) {
    this.#init = init
    this.#host = host
    this.#history = histories.get(init.run) ?? { agreedAt: undefined, hasOtherNumbers: false, variables: undefined, hasWarned: false }
    histories.set(init.run, this.#history)
  }

  /** Finds the reference and the trainers that have yet to agree with it. All ranks call it before they acquire the state. */
  async begin(): Promise<void> {
    const { record, self } = this.#host.generation
    // In both cases the script may start again, and choose other values.
    if (!record.resume.from.includes(self) || this.#init.run.engine.script!.undone !== undefined) this.#history.agreedAt = undefined
    const offers = await this.#exchange('agreement')
    const agreed = this.#trainers.filter((_, rank) => offers[rank].hasAgreed)
    const order = referenceOrder(this.#init.run.job, record)
    this.#reference = order.find(trainer => agreed.includes(trainer)) ?? order[0]
    this.#candidates = this.#trainers.filter(trainer => trainer !== this.#reference && !agreed.includes(trainer))
    this.#isStart = record.resume.from.length === 0 || record.resume.step === this.#firstStep
    if (self === this.#reference) this.#history.agreedAt ??= record.resume.step
  }

  async isDue(isLast: boolean): Promise<boolean> {
    const { step } = this.#init.run.progress
    const { generation, hasRounds } = this.#host
    const { resume, members } = generation.record
    // Within a round, the trainers have different weights.
    if (hasRounds) return step === resume.step && !this.#host.isCatchingUp(step) && this.#candidates.length > 0
    if (step === resume.step) return this.#candidates.length > 0
    if (this.#hasNews) await this.#shareNews()
    const isRepeated = this.#history.hasOtherNumbers && (isLast || Math.log2(step - this.#firstStep) % 2 === 0)
    if (members.length === 1 || !(isRepeated || step < resume.step + this.#phases)) return false
    this.#candidates = this.#trainers.filter(trainer => trainer !== this.#reference)
    return true
  }

  async compare(nextBatch: () => Promise<Batch>): Promise<boolean> {
    const { generation, hasRounds } = this.#host
    const { step } = this.#init.run.progress
    this.#hasNews = step === generation.record.resume.step
    if (generation.self === this.#reference) this.#send(step, await this.#probe(nextBatch))
    else if (this.#candidates.includes(generation.self) && !(await this.#prove(step, nextBatch))) return false
    // Local steps would go ahead without the samples of a trainer that stays out.
    if (hasRounds) await this.#shareNews()
    return !generation.signal.aborted
  }

  async warmUp(nextBatch: () => Promise<Batch>): Promise<void> {
    await this.#probe(nextBatch, { isWarmUp: true })
  }

  get #trainers(): string[] {
    return this.#host.generation.record.members.map(member => member.trainer)
  }

  get #firstStep(): number {
    return this.#init.run.job.script?.stage?.step ?? 0
  }

  /** Returns whether this trainer may take the step. */
  async #prove(step: number, nextBatch: () => Promise<Batch>): Promise<boolean> {
    const own = replySchema.parse(await this.#probe(nextBatch))
    const reference = await this.#receive(step)
    const obstacle = own.probeObstacle ?? reference.probeObstacle
    if (obstacle !== undefined) this.#warn(`could not be compared with the main one, because ${obstacle}`)
    if (own.probe !== undefined && reference.probe !== undefined) {
      const verdict = await this.#judge(own.probe, reference.probe, nextBatch)
      if (verdict.kind === 'differs') {
        const { agreedAt = step } = this.#history
        const { reporter, run } = this.#init
        const reason = await this.#reasonToStayOut(verdict.difference, step, own.probe, reference.probe)
        if (step <= agreedAt + 1 || this.#host.hasRounds || run.job.spec.acceptDifferences) reporter.stayOut(reason)
        else reporter.difference(reason)
        return false
      }
      if (verdict.kind === 'unsure')
        this.#warn(`may not agree with the main one: ${verdict.difference}; it takes part, because ${verdict.doubt}`)
    }
    this.#history.agreedAt = step
    return true
  }

  async #judge(own: Probe, reference: Probe, nextBatch: () => Promise<Batch>): Promise<Verdict> {
    const history = this.#history
    if (this.#hasNews) {
      if (this.#isStart) history.variables = otherVariables(own, reference)
      history.hasOtherNumbers ||= own.hasOtherCode || hasOtherConstants(own, reference) || (history.variables ?? []).length > 0
      this.#phases = own.phases
    }
    let verdict = judge(own, reference)
    if (verdict.kind === 'repeat') {
      const { probe, probeObstacle } = replySchema.parse(await this.#probe(nextBatch, { roundingBits: verdict.roundingBits }))
      if (probe === undefined) return { kind: 'unsure', difference: 'its gradient differs', doubt: probeObstacle ?? 'a trial has failed' }
      verdict = judge(probe, reference)
    }
    if (!this.#host.hasRounds) return verdict
    if (verdict.kind === 'differs' && !this.#isStart)
      return { ...verdict, kind: 'unsure', doubt: 'local steps give each trainer attached objects of its own' }
    if (verdict.kind === 'agrees' && this.#isStart && hasOtherConstants(own, reference))
      return { kind: 'unsure', difference: 'its loss is computed with other numbers', doubt: 'they do not change the first gradient' }
    return verdict
  }

  /** Says what differs and what would help. */
  async #reasonToStayOut(difference: string, step: number, own: Probe, reference: Probe): Promise<string> {
    const { agreedAt, variables = otherVariables(own, reference) } = this.#history
    const clauses = [`${this.#name} stays out of the job, because it does not agree with the main one in step ${step + 1}: ${difference}`]
    if (variables.length > 0) clauses.push(`among its variables, ${variables.join(', ')}`)
    if (own.platform !== reference.platform) clauses.push(`it runs ${own.platform}, and the main one ${reference.platform}`)
    clauses.push(this.#init.reporter.missedFiles ?? REMEDY)
    if (agreedAt !== undefined && step > agreedAt + 1)
      clauses.push(`its gradients have counted since it last agreed, in step ${agreedAt + 1}`)
    return clauses.join('; ')
  }

  get #name(): string {
    const { record, rank } = this.#host.generation
    return `the trainer ${record.members[rank].slot}`
  }

  #warn(text: string): void {
    if (!this.#history.hasWarned) this.#init.reporter.warn(`${this.#name} ${text}`)
    this.#history.hasWarned = true
  }

  async #probe(nextBatch: () => Promise<Batch>, variant?: Pick<ProbeOptions, 'roundingBits' | 'isWarmUp'>): Promise<ProbeReply> {
    const { engine, device, watchdog } = this.#init.run
    const { record, signal } = this.#host.generation
    const batch = await nextBatch()
    signal.throwIfAborted()
    const options = { samples: this.#samples, ...variant, isMain: device.isMain, replicas: record.members.length }
    const pieces = this.#piecesOf(batch.count)
    return await watchdog.watch('reading or computing a batch', engine.script!.probe!(batch, { ...options, pieces }))
  }

  #piecesOf(samples: number): number {
    const { memory, job } = this.#init.run
    return Math.max(1, memory.piecesOf(samples, job.spec.accumulate))
  }

  async #shareNews(): Promise<void> {
    this.#hasNews = false
    await untilGenerationEnds(this.#init, this.#host.generation.signal, this.#exchange('agreed'))
  }

  async #exchange(topic: string) {
    const history = this.#history
    const share = Math.floor(scriptLoopOf(this.#init.run.dataset)!.batchSize / this.#trainers.length)
    const samples = Math.max(1, Math.floor(share / this.#piecesOf(share)))
    const own = { hasAgreed: history.agreedAt !== undefined, hasOtherNumbers: history.hasOtherNumbers, samples, phases: this.#phases }
    const received = await new Offers(this.#init, this.#host.generation).values(topic, own)
    const offers = received.map(offer => check('offer for the comparison of trainers', offerSchema, offer))
    history.hasOtherNumbers = offers.some(offer => offer.hasOtherNumbers)
    this.#samples = Math.min(...offers.map(offer => offer.samples))
    this.#phases = Math.max(...offers.map(offer => offer.phases))
    return offers
  }

  /** It does not wait, because a joiner may still be copying the state. None of that trainer's gradients count until it has agreed. */
  #send(step: number, reply: ProbeReply): void {
    const { signal } = this.#host.generation
    const text = Buffer.from(JSON.stringify(reply))
    const length = Buffer.alloc(4)
    length.writeUInt32LE(text.length)
    for (const trainer of this.#candidates) {
      const sending = withChannel(this.#init, signal, trainer, async channel => {
        await channel.send(this.#transferId(step, 'length'), length, { signal })
        await channel.send(this.#transferId(step, 'text'), text, { signal })
      })
      // It rejects only once the generation has ended.
      sending.catch(() => {})
    }
  }

  async #receive(step: number): Promise<Reply> {
    const { signal } = this.#host.generation
    let reply: Reply = {}
    await withChannel(this.#init, signal, this.#reference, async channel => {
      const length = Buffer.alloc(4)
      await channel.receive(this.#transferId(step, 'length'), length, { signal })
      if (length.readUInt32LE() > MAX_PROBE_BYTES) throw new MalformedError(`a probe has more than ${MAX_PROBE_BYTES} bytes`)
      const text = Buffer.alloc(length.readUInt32LE())
      await channel.receive(this.#transferId(step, 'text'), text, { signal })
      reply = check('probe', replySchema, JSON.parse(text.toString()))
    })
    return reply
  }

  #transferId(step: number, name: string): string {
    return transferName(this.#host.generation.record.generation, `probe/${step}/${name}`)
  }
}
