import type { CoordinatorStatus } from './definition.ts'
import type { Heartbeat } from './records.ts'

/** What the trainers of a job say of their work with each sign of life, as the figures of the whole job. */
export class Figures {
  readonly #work = new Map<string, NonNullable<Heartbeat['work']>>()
  /** Outlives the trainer that found it. */
  #score: Heartbeat['score']

  /** @param live - the job's trainers: what others said is forgotten */
  hear({ member, work, score }: Heartbeat, live: { size: number; has(trainer: string): boolean }): void {
    if (work !== undefined) this.#work.set(member.trainer, work)
    if (this.#work.size > live.size) for (const trainer of this.#work.keys()) if (!live.has(trainer)) this.#work.delete(trainer)
    if (score !== undefined && score.step >= (this.#score?.step ?? 0)) this.#score = score
  }

  /** @param samples - committed so far, as the crew knows: a trainer may know more */
  of(trainers: Iterable<string>, samples: number): Pick<CoordinatorStatus, 'samples' | 'loss' | 'accuracy' | 'samplesPerSecond'> {
    const work = [...trainers].flatMap(trainer => this.#work.get(trainer) ?? [])
    const sum = (name: 'loss' | 'samplesPerSecond') => work.reduce((total, w) => total + w[name], 0)
    return {
      samples: Math.max(samples, ...work.map(w => w.samples)),
      ...(work.length > 0 && { loss: sum('loss') / work.length, samplesPerSecond: sum('samplesPerSecond') }),
      ...(this.#score && { accuracy: this.#score.accuracy })
    }
  }
}
