import type { CoordinatorStatus } from '../actors.ts'
import type { Heartbeat } from '../records.ts'

/** Combines the metrics in the trainers' heartbeats into the metrics of the whole job. */
export class JobMetrics {
  readonly #work = new Map<string, NonNullable<Heartbeat['work']>>()
  /** The messages of the trainers that seem to hang. */
  readonly #overdue = new Map<string, string>()
  /** The latest evaluation. It is kept when the trainer that reported it is gone. */
  #score: Heartbeat['score']
  #tested: Heartbeat['tested']
  #scriptScore: Heartbeat['scriptScore']

  /** @param live - the job's live trainers; the metrics of all others are dropped */
  record({ member, work, score, tested, scriptScore, overdue }: Heartbeat, live: { size: number; has(trainer: string): boolean }): void {
    if (work !== undefined) this.#work.set(member.trainer, work)
    if (this.#work.size > live.size) for (const trainer of this.#work.keys()) if (!live.has(trainer)) this.#work.delete(trainer)
    if (overdue === undefined) this.#overdue.delete(member.trainer)
    else this.#overdue.set(member.trainer, `the trainer ${member.slot} ${overdue}`)
    for (const trainer of this.#overdue.keys()) if (!live.has(trainer)) this.#overdue.delete(trainer)
    if (score !== undefined && score.step >= (this.#score?.step ?? 0)) this.#score = score
    if (tested !== undefined && tested.step >= (this.#tested?.step ?? 0)) this.#tested = tested
    if (scriptScore !== undefined && scriptScore.step >= (this.#scriptScore?.step ?? 0)) this.#scriptScore = scriptScore
  }

  /** Returns the live trainers that seem to hang, each with a message that says so. */
  overdue(live: { has(trainer: string): boolean }): Map<string, string> {
    return new Map([...this.#overdue].filter(([trainer]) => live.has(trainer)))
  }

  /** @param samples - the committed samples that the coordinator knows of; a trainer may report more */
  of(
    trainers: Iterable<string>,
    samples: number
  ): Pick<CoordinatorStatus, 'samples' | 'loss' | 'testLoss' | 'accuracy' | 'score' | 'samplesPerSecond'> {
    const work = [...trainers].flatMap(trainer => this.#work.get(trainer) ?? [])
    const losses = work.flatMap(w => w.loss ?? [])
    const sum = (values: number[]) => values.reduce((total, value) => total + value, 0)
    return {
      samples: Math.max(samples, ...work.map(w => w.samples)),
      ...(work.length > 0 && { samplesPerSecond: sum(work.map(w => w.samplesPerSecond)) }),
      ...(losses.length > 0 && { loss: sum(losses) / losses.length }),
      ...(this.#tested && { testLoss: this.#tested.loss }),
      ...(this.#scriptScore && { score: this.#scriptScore }),
      ...(this.#score && { accuracy: this.#score.accuracy })
    }
  }
}
