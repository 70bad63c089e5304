import type { Progress } from '../../jobs/records.ts'
import { type BatchSlice, BatchSlices } from '../../training/simulation.ts'
import { SimulatedBalancer } from './balancer.ts'
import type { Population } from './population.ts'
import type { SimulatedTrainer } from './trainer.ts'
import type { SimulationInit } from './types.ts'

/** Divides the steps of a synchronous run among its ranks. */
export class Shares {
  readonly #init: SimulationInit
  readonly #population: Population
  readonly #backups: number
  #balancer: { generation: number; of: SimulatedBalancer } | undefined

  constructor(init: SimulationInit, population: Population, backups: number) {
    this.#init = init
    this.#population = population
    this.#backups = backups
  }

  /** Returns a rank's batch slice for its next step, or undefined if the run has no samples left. */
  next(trainer: SimulatedTrainer): BatchSlice | undefined {
    if (trainer.position >= this.#init.budget && trainer.returned === undefined) return undefined
    return this.#sharesOf(trainer).next(this.progressOf(trainer))
  }

  /** Returns the run's position after the trainer's current step. @param ranks - the ranks whose gradients count, if not all do */
  after(trainer: SimulatedTrainer, ranks?: readonly number[]): Pick<SimulatedTrainer, 'position' | 'returned'> {
    const { epoch, position, returned } = this.#sharesOf(trainer).after(this.progressOf(trainer), ranks)
    return { position: Math.min(this.#init.budget, epoch * this.#init.workload.samples + position), returned }
  }

  progressOf({ step, position, returned }: SimulatedTrainer): Progress {
    const { samples } = this.#init.workload
    // At an epoch boundary, returned samples still belong to the previous epoch.
    const epoch = returned === undefined ? Math.floor(position / samples) : Math.ceil(position / samples) - 1
    return { step, epoch, position: position - epoch * samples, ...(returned && { returned }) }
  }

  /** Tells a balanced run how long a rank needs for its samples of a step. */
  computed({ name }: SimulatedTrainer, step: number, samples: number, ms: number): void {
    this.#balancer?.of.computed(this.#population.ranks.indexOf(name), step, samples, ms)
  }

  /** Returns the samples that dead ranks had in the round that a trainer is about to commit. */
  lostInRound(trainer: SimulatedTrainer): number {
    const { openRound, ranks } = this.#population
    let lost = 0
    for (const name of openRound?.ranks.filter(name => !ranks.includes(name)) ?? []) {
      for (const [step, { before }] of trainer.localSteps) {
        const { start, end } = this.#slicesOf(name, before.epoch).next(before)
        if (step <= trainer.step) lost += end - start
      }
    }
    return lost
  }

  #sharesOf(trainer: SimulatedTrainer): BatchSlices {
    const { epoch } = this.progressOf(trainer)
    const { generation } = this.#population
    if (trainer.shares?.generation !== generation || trainer.shares.epoch !== epoch)
      trainer.shares = { generation, epoch, of: this.#slicesOf(trainer.name, epoch) }
    return trainer.shares.of
  }

  #slicesOf(name: string, epoch: number): BatchSlices {
    const { batch, trainers, balance, budget, workload } = this.#init
    const { generation, openRound } = this.#population
    const { ranks } = openRound ?? this.#population
    const globalBatch = workload.script?.stepSamples ?? batch * trainers
    if (balance && this.#balancer?.generation !== generation)
      this.#balancer = { generation, of: new SimulatedBalancer(globalBatch, ranks.length, workload.script) }
    return new BatchSlices({
      spec: { ...(workload.script || balance ? { globalBatch, maxBatch: globalBatch } : { batch }), accumulate: 1 },
      count: Math.min(workload.samples, budget - epoch * workload.samples),
      world: ranks.length,
      rank: ranks.indexOf(name),
      backups: this.#backups,
      balancer: this.#balancer?.of
    })
  }
}
