/**
 * Runs the trials of a hyperparameter search as jobs. Every decision follows from the trials and their stored results, so running the same
 * sweep again resumes it.
 *
 * A trial is a training job. If that refuses a script because gradmesh has no part in its loop, all trials run as plain Python would.
 */
import { join } from 'node:path'
import { InvalidParametersError } from '../../common/index.ts'
import { JobRunner, type JobRunnerOptions, type JobTask } from '../../experiments/job-runner.ts'
import type { JobSpec } from '../../node/service-types.ts'
import { isRefusedProgram, loopOf } from '../../training/spec/index.ts'
import { plainSpecOf } from '../../training/torchrun/plain.ts'
import { writeRunFile } from '../run-folder.ts'
import { SweepData } from './data.ts'
import type { Round } from './halving.ts'
import { InputFiles } from './inputs.ts'
import { printedNames, scoreOf } from './plain-trials.ts'
import { type Metric, rank, rankByScore, type TrialRow, trialsCsv } from './results.ts'
import { type Setting, settingsCsv, settingsOf } from './seeds.ts'
import type { Point } from './space.ts'
import { hashOf, type TrialResult, TrialStore } from './trial-store.ts'

/** One combination of values, and the job that trains it in full. */
export interface Trial {
  values: Point
  /** The varied flags, as a user would type them. */
  flags: string
  /** If seeds are varied: the same without those. */
  setting?: string
  spec: JobSpec
}

type PlainScore = { name: Metric; higherIsBetter: boolean } | undefined

export interface SweepOptions extends JobRunnerOptions {
  /** The absolute path of the output folder. */
  out: string
  rounds: readonly Round[]
  metric?: Metric
  /** The direction of a script's metric. @default that of its `job.score`, or else of its name, and otherwise false */
  higherIsBetter?: boolean
  /** It is set for a script. */
  plain?: {
    /** Whether the trials run as plain Python would from the start. */
    isKnown: boolean
    /**
     * Returns the metric of such trials, if the user has named one.
     *
     * @param refusal - the message with which a training job has refused the script
     * @throws InvalidParametersError if this sweep needs training jobs
     */
    prepare(refusal?: string): PlainScore
  }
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
  /** Plain scripts have one only if the user has named it. */
  metric: Metric | undefined
  /** All trials, from best to worst. With seeds, they are in the order of their numbers. */
  trials: TrialRow[]
  /** The best of the trials that trained in full, if any did. A sweep over seeds has none. */
  best?: TrialRow
  /** With seeds: the statistics of each combination of the other values, from best to worst. */
  settings?: Setting[]
  /** It is set if the trials have run as plain Python would, and has the names of the values that one of them has printed. */
  printedNames?: string[]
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
  readonly #data: SweepData
  /** The key of each trial's job in each round. */
  readonly #keys: string[][] = []
  /** The latest outcome of each trial. */
  readonly #rows: TrialRow[] = []
  /** It is set once the trials are known to run as plain Python would. */
  #plain: { score: PlainScore } | undefined

  constructor(trials: readonly Trial[], options: SweepOptions, runner: JobRunner) {
    this.#trials = trials
    this.#options = options
    this.#runner = runner
    this.#store = new TrialStore(options.out)
    this.#data = new SweepData(options.out)
  }

  async run(): Promise<SweepResult> {
    const { rounds, plain, warn, signal } = this.#options
    const onChange = (file: string) => warn(`${file} has changed, so the trials that may read it run again`)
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
      const files = [...(await this.#inputs.digestsOf(spec, signal)), ...(await this.#data.changesOf(spec, onChange))]
      const variables = Object.keys(shell?.values ?? {}).length > 0 && { shell: shell!.values }
      const gpus = localGpus !== undefined && localGpus > 1 && { localGpus }
      const keys: string[] = []
      for (const { budget } of rounds) keys.push(hashOf({ ...settings, ...variables, ...gpus, ...budget }, files, keys.at(-1)))
      this.#keys.push(keys)
    }
    this.#data.save()
    const plainKeys = plain === undefined ? [] : this.#keys.map(keys => hashOf('plain', keys[0]))
    await this.#runner.stopOthers(new Set([...this.#keys.flat(), ...plainKeys]), signal)

    let refusal: string | undefined
    if (!plain?.isKnown && !plainKeys.some(key => this.#store.read(key) !== undefined)) {
      try {
        return await this.#runRounds()
      } catch (error) {
        if (plain === undefined || !(error instanceof InvalidParametersError && isRefusedProgram(error.message))) throw error
        refusal = error.message
        await this.#runner.stopOthers(new Set(plainKeys), signal)
      }
    }
    this.#plain = { score: plain!.prepare(refusal) }
    for (const [index, key] of plainKeys.entries()) this.#keys[index] = [key]
    return await this.#runRounds()
  }

  async #runRounds(): Promise<SweepResult> {
    const { rounds } = this.#options
    let candidates = [...this.#trials.keys()]
    for (const [round, { trials: size }] of rounds.entries()) {
      let ended: TrialRow[] = []
      // A high learning rate can lead at first and diverge later. If all the chosen trials do, the next best ones take their place.
      while (candidates.length > 0 && ended.every(row => row.state === 'diverged'))
        ended = await this.#train(candidates.splice(0, size), round)
      candidates = this.#rank(ended).ranked.flatMap(row => (row.state === 'done' ? [row.trial - 1] : []))
    }

    return await this.#conclude()
  }

  #rank(rows: readonly TrialRow[]) {
    if (this.#plain === undefined) return rank(rows, this.#options.metric, this.#options.higherIsBetter)
    const { name = '', higherIsBetter = false } = this.#plain.score ?? {}
    return rankByScore(rows, name, higherIsBetter)
  }

  async #conclude(): Promise<SweepResult> {
    const { out, rounds } = this.#options
    const rows = this.#rows.map((row): TrialRow => (row.state === 'done' && row.round < rounds.length ? { ...row, state: 'pruned' } : row))
    const ranking = this.#rank(rows)
    const metric = ranking.metric || undefined
    const hasSeeds = this.#trials[0].setting !== undefined
    const trials = hasSeeds ? ranking.ranked.toSorted((a, b) => a.trial - b.trial) : ranking.ranked
    const result: SweepResult = { metric, trials, csv: join(out, 'results.csv') }
    writeRunFile(result.csv, [trialsCsv(trials)])
    if (!hasSeeds) result.best = trials.find(row => row.state === 'done' && (this.#plain === undefined || row.score !== undefined))
    else if (metric !== undefined) {
      result.settings = settingsOf(ranking, row => this.#trials[row.trial - 1].setting!)
      writeRunFile(join(out, 'means.csv'), [settingsCsv(result.settings)])
    }
    if (this.#plain !== undefined) {
      const [key] = this.#keys[(trials.find(row => row.state === 'done') ?? trials[0]).trial - 1]
      result.printedNames = await printedNames(this.#store.folderOf(key), this.#store.read(key)?.printed ?? [])
    }
    return result
  }

  /** Trains the trials with these indices to the end of a round, unless their results are stored. */
  async #train(indices: number[], round: number): Promise<TrialRow[]> {
    const missing: number[] = []
    for (const index of indices) {
      const stored = this.#store.read(this.#keys[index][round])
      if (stored === undefined) missing.push(index)
      else await this.#record(index, round, stored)
    }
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
    const end = (row: TrialRow) => onEnd?.(row)
    const plainSpec = this.#plain && { ...plainSpecOf(spec), score: this.#plain.score }
    let problem: string | undefined
    return {
      key: keys[round],
      label: `${name.slice(0, 32)} trial ${trial}${rounds.length > 1 ? ` round ${round + 1}` : ''}`,
      spec: (plainSpec as JobTask['spec'] | undefined) ?? spec,
      check: async ({ data }) => {
        const changed = (await this.#inputs.changed(spec)) ?? (await this.#data.changed(spec))
        if (changed !== undefined)
          problem = `${changed} has changed during the sweep; repeat the command to run its trials with the new file`
        if (data?.samples.test === 0 && !loopOf(spec).scoresModel)
          problem = 'a sweep compares trials on the test split, but the data has none; pass --test-data or --test-fraction'
        if (problem !== undefined) throw new InvalidParametersError(problem)
      },
      onStart: (job, adopted) => onStart?.({ trial, round: round + 1, job, adopted }),
      collect: async (job, signal) => {
        const source = { service, job, spec, date: date(), previous: keys[round - 1] }
        const result = plainSpec
          ? await this.#store.collectPlain(keys[round], service, job, { signal, warn })
          : await this.#store.collect(keys[round], source, { signal, warn })
        // A job that has had to wait for a device is checked after its submission.
        if (!plainSpec && isRefusedProgram(result.message) && this.#rows.every(row => row.state === 'failed'))
          throw new InvalidParametersError(result.message!)
        end(await this.#record(index, round, result))
      },
      onError: (error, job) => {
        if (problem !== undefined || (job === undefined && index === 0 && round === 0)) throw error
        end(this.#setRow(index, round, { state: 'failed', job, message: error.message }))
      }
    }
  }

  async #record(index: number, round: number, { printed, ...result }: TrialResult): Promise<TrialRow> {
    const metric = this.#plain?.score?.name
    const score = printed && metric !== undefined ? await scoreOf(this.#store.folderOf(this.#keys[index][0]), printed, metric) : undefined
    if (score === undefined) return this.#setRow(index, round, result)
    if (Number.isFinite(score)) return this.#setRow(index, round, { ...result, score })
    return this.#setRow(index, round, { ...result, state: 'diverged', message: `its last ${metric} is ${score}` })
  }

  #setRow(index: number, round: number, result: TrialResult & Pick<TrialRow, 'score'>): TrialRow {
    const { state, job, model, message, checkpoint: _, ...measured } = result
    const { flags, values, spec } = this.#trials[index]
    const { epochs, steps } = { ...spec, ...this.#options.rounds[round].budget }
    const length = steps === undefined ? !loopOf(spec).plansEpochs && { epochs } : { steps }
    const folder = this.#store.folderOf(this.#keys[index][round])
    const files = { out: job && folder, model: model && join(folder, model) }
    this.#rows[index] = { trial: index + 1, state, flags, values, round: round + 1, ...length, ...measured, job, ...files, message }
    return this.#rows[index]
  }
}
