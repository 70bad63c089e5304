/**
 * Runs the trials of a hyperparameter search as jobs. Every decision follows from the trials and their stored results, so running the same
 * sweep again resumes it.
 */
import { join } from 'node:path'
import { InvalidParametersError } from '../../common/index.ts'
import { JobRunner, type JobRunnerOptions, type JobTask } from '../../experiments/job-runner.ts'
import type { JobSpec } from '../../node/service-types.ts'
import { loopOf } from '../../training/spec/index.ts'
import { writeRunFile } from '../run-folder.ts'
import type { Round } from './halving.ts'
import { InputFiles } from './inputs.ts'
import { type Metric, rank, type TrialRow, trialsCsv } from './results.ts'
import type { Point } from './space.ts'
import { hashOf, type TrialResult, TrialStore } from './trial-store.ts'

/** One combination of values, and the job that trains it in full. */
export interface Trial {
  values: Point
  /** The varied flags, as a user would type them. */
  flags: string
  spec: JobSpec
}

export interface SweepOptions extends JobRunnerOptions {
  /** The absolute path of the output folder. */
  out: string
  rounds: readonly Round[]
  metric?: Metric
  /** The direction of a script's metric. @default that of its `job.score`, and otherwise false */
  higherIsBetter?: boolean
  /** The start of each job's name. */
  name?: string
  date(): Date
  warn(message: string): void
  /** Called when trials enter a round. @param stored - how many of them have a result from an earlier call */
  onRound?(round: { round: number; trials: number; stored: number }): void
  onStart?(started: { trial: number; round: number; job: string; adopted: boolean }): void
  /** Called when a job has ended or was refused. It is not called for stored results. */
  onEnd?(row: TrialRow): void
  signal: AbortSignal
}

export interface SweepResult {
  metric: Metric
  /** All trials, from best to worst. */
  trials: TrialRow[]
  /** The best of the trials that trained in full, if any did. */
  best?: TrialRow
  /** The path of `results.csv`. */
  csv: string
}

/** Removes the trials that describe the same job as an earlier one. */
export function distinctTrials(trials: readonly Trial[]): Trial[] {
  return [...Map.groupBy(trials, ({ spec }) => hashOf(spec)).values()].map(([first]) => first)
}

/**
 * Runs or resumes a sweep. A trial that fails does not stop the others.
 *
 * @throws InvalidParametersError if the node refuses the first trial, which usually means that it would refuse all of them
 * @throws the reason of `options.signal` when it is aborted; running jobs then continue
 */
export async function sweep(trials: readonly Trial[], options: SweepOptions): Promise<SweepResult> {
  return await JobRunner.use(options.out, options, options.signal, runner => new Sweep(trials, options, runner).run())
}

class Sweep {
  readonly #trials: readonly Trial[]
  readonly #options: SweepOptions
  readonly #runner: JobRunner
  readonly #store: TrialStore
  readonly #inputs = new InputFiles()
  /** The key of each trial's job in each round. */
  readonly #keys: string[][] = []
  /** The latest outcome of each trial. */
  readonly #rows: TrialRow[] = []

  constructor(trials: readonly Trial[], options: SweepOptions, runner: JobRunner) {
    this.#trials = trials
    this.#options = options
    this.#runner = runner
    this.#store = new TrialStore(options.out)
  }

  async run(): Promise<SweepResult> {
    const { out, rounds, metric, higherIsBetter, signal } = this.#options
    for (const { spec } of this.#trials) {
      // These settings do not affect the result.
      const {
        priority: _priority,
        slice: _slice,
        timeLimit: _timeLimit,
        wait: _wait,
        shareData: _shareData,
        stepTimeout: _stepTimeout,
        shell,
        localGpus,
        ...settings
      } = spec
      const files = await this.#inputs.digestsOf(spec, signal)
      const variables = Object.keys(shell?.values ?? {}).length > 0 && { shell: shell!.values }
      const gpus = localGpus !== undefined && localGpus > 1 && { localGpus }
      const keys: string[] = []
      for (const { budget } of rounds) keys.push(hashOf({ ...settings, ...variables, ...gpus, ...budget }, files, keys.at(-1)))
      this.#keys.push(keys)
    }
    await this.#runner.stopOthers(new Set(this.#keys.flat()), signal)

    let candidates = [...this.#trials.keys()]
    for (const [round, { trials: size }] of rounds.entries()) {
      let ended: TrialRow[] = []
      // A high learning rate can lead at first and diverge later. If all the chosen trials do, the next best ones take their place.
      while (candidates.length > 0 && ended.every(row => row.state === 'diverged'))
        ended = await this.#train(candidates.splice(0, size), round)
      candidates = rank(ended, metric, higherIsBetter).ranked.flatMap(row => (row.state === 'done' ? [row.trial - 1] : []))
    }

    const rows = this.#rows.map((row): TrialRow => (row.state === 'done' && row.round < rounds.length ? { ...row, state: 'pruned' } : row))
    const { metric: used, ranked } = rank(rows, metric, higherIsBetter)
    const csv = join(out, 'results.csv')
    writeRunFile(csv, [trialsCsv(ranked)])
    return { metric: used, trials: ranked, best: ranked.find(row => row.state === 'done'), csv }
  }

  /** Trains the trials with these indices to the end of a round, unless their results are stored. */
  async #train(indices: number[], round: number): Promise<TrialRow[]> {
    const missing = indices.filter(index => {
      const stored = this.#store.read(this.#keys[index][round])
      if (stored !== undefined) this.#record(index, round, stored)
      return stored === undefined
    })
    this.#options.onRound?.({ round: round + 1, trials: indices.length, stored: indices.length - missing.length })
    const tasks = missing.map(index => this.#task(index, round))
    await this.#runner.run(tasks, this.#options.signal)
    return indices.map(index => this.#rows[index])
  }

  #task(index: number, round: number): JobTask {
    const { service, rounds, name = 'sweep', date, warn, onStart, onEnd } = this.#options
    const trial = index + 1
    const keys = this.#keys[index]
    const spec: JobSpec = { ...this.#trials[index].spec, ...rounds[round].budget }
    if (round > 0) {
      const checkpoint = this.#store.checkpointOf(keys[round - 1])
      if (checkpoint === undefined) warn(`the checkpoint of trial ${trial} is missing, so it trains from the start`)
      else spec.resume = checkpoint
    }
    const end = (result: TrialResult) => {
      const row = this.#record(index, round, result)
      onEnd?.(row)
    }
    let problem: string | undefined
    return {
      key: keys[round],
      label: `${name.slice(0, 32)} trial ${trial}${rounds.length > 1 ? ` round ${round + 1}` : ''}`,
      spec,
      check: async ({ data }) => {
        const changed = await this.#inputs.changed(spec)
        if (changed !== undefined)
          problem = `${changed} has changed during the sweep; repeat the command to run its trials with the new file`
        if (data?.samples.test === 0 && !loopOf(spec).scoresModel)
          problem = 'a sweep compares trials on the test split, but the data has none; pass --test-data or --test-fraction'
        if (problem !== undefined) throw new InvalidParametersError(problem)
      },
      onStart: (job, adopted) => onStart?.({ trial, round: round + 1, job, adopted }),
      collect: async (job, signal) => {
        const source = { service, job, spec, date: date(), previous: keys[round - 1] }
        end(await this.#store.collect(keys[round], source, { signal, warn }))
      },
      onError: (error, job) => {
        if (problem !== undefined || (job === undefined && index === 0 && round === 0)) throw error
        end({ state: 'failed', job, message: error.message })
      }
    }
  }

  #record(index: number, round: number, { state, job, model, message, checkpoint: _, ...measured }: TrialResult): TrialRow {
    const { flags, values, spec } = this.#trials[index]
    const { epochs, steps } = { ...spec, ...this.#options.rounds[round].budget }
    const length = steps === undefined ? !loopOf(spec).plansEpochs && { epochs } : { steps }
    const folder = this.#store.folderOf(this.#keys[index][round])
    const files = { out: job && folder, model: model && join(folder, model) }
    this.#rows[index] = { trial: index + 1, state, flags, values, round: round + 1, ...length, ...measured, job, ...files, message }
    return this.#rows[index]
  }
}
