import { join } from 'node:path'
import { stringify } from 'yaml'
import { runBaselines } from './baselines.ts'
import { chanceAccuracy } from './chance.ts'
import { settingsOf } from './experiment.ts'
import { type Outcome, type RunBatch, runOnThreads } from './pool.ts'
import { assumptionsOf } from './report/assumptions.ts'
import type { FigureChoice } from './report/chosen-figure.ts'
import { writeReport } from './report/write.ts'
import { reportedRuns } from './runs.ts'
import { withScores } from './scores.ts'
import { Store } from './store.ts'
import { failuresOf, resultsOf, type Study } from './study.ts'
import { subjectOf } from './subject.ts'
import type { Cell } from './summary.ts'
import { tune, tunedRates } from './tuning.ts'
import type { Experiment, RunFailure, RunResult, RunSpec, Runs } from './types.ts'
import { realPart, simulatedPart, type ValidationRow, validationRows } from './validation.ts'

/** The progress of one phase of a comparison. */
export interface Progress {
  phase: 'tuning' | 'running' | 'reporting'
  /** The number of completed runs, including those that an earlier invocation stored. */
  done: number
  failed: number
  running: number
  total: number
  /** The remaining time in ms, estimated from the runs completed so far. */
  left?: number
}

export interface CompareInit {
  experiment: Experiment
  /** The output folder. Runs that are already stored in it are not repeated. */
  out: string
  /** The number of simulated runs to execute in parallel. */
  threads: number
  /** The interpreter, if the experiment has a script. */
  python?: string
  versions: RunResult['versions']
  /** A description of this machine for the report. Real runs that were timed on another machine are repeated. */
  machine: string
  /** Executes one real run. */
  real(spec: RunSpec, signal: AbortSignal): Promise<Outcome>
  /** Executes the runs of the experiment's own mode as jobs on a mesh, instead of on this machine. */
  onMesh?(batch: RunBatch): Promise<void>
  /** Whether to validate the simulation by also running a small part of the experiment in real processes. */
  besideReal?: boolean
  /** The commands that reproduce the report, which it lists. */
  commands: readonly string[]
  /** Further lines for the report. */
  notes: readonly string[]
  /** Chooses the main figure, its curves and its labels. */
  figure?: FigureChoice
  /** Warnings for the report to repeat. */
  warnings?: readonly string[]
  /** Whether to keep stored runs that other versions of the software have made. */
  mixesVersions?: boolean
  /** Replaces the assumptions that the report lists. */
  assumptions?: readonly string[]
  /** Returns a monotonic time in ms. */
  now(): number
  onProgress?(progress: Progress): void
  /** Called when a run has completed or failed. It is not called for runs that were already stored. */
  onRun?(outcome: { spec: RunSpec; result?: RunResult; error?: string }): void
  signal: AbortSignal
}

export interface Comparison {
  /** The statistics over seeds, for each strategy and delay model. */
  cells: Cell[]
  /** The result of every completed run, including tuning runs. */
  runs: RunResult[]
  failures: RunFailure[]
  /** The report's findings, one per line, and then a paragraph on the size and the limits of the comparison. */
  summary: string
  /** Everything that the report is made from, as plain data. */
  study: Study
  /** The absolute path of `report.html`. */
  report: string
}

/** Runs or resumes a comparison and writes its report. @throws AbortedError if interrupted; completed runs stay stored */
export async function runComparison(init: CompareInit): Promise<Comparison> {
  const store = new Store(init.out, init.mixesVersions ? { data: init.versions.data } : init.versions, init.machine)
  store.file('experiment.yaml', stringify(settingsOf(init.experiment)))
  const tuning = await tune(init.experiment, specs => execute(init, store, specs, 'tuning'))
  const tuned = tunedRates(withScores(init.experiment, tuning).experiment, tuning)
  const specs = reportedRuns(init.experiment, tuned)
  const { experiment, runs: reported } = withScores(init.experiment, await execute(init, store, specs, 'running'))
  const hasBaselines = experiment.baselines !== false && reported.results.length > 0
  const baselines = hasBaselines
    ? await runBaselines({ experiment, tuned, reported, execute: (specs, phase) => execute(init, store, specs, phase) })
    : undefined
  const validation = init.besideReal ? await runValidation(init, store) : undefined
  const { commands, notes, warnings, assumptions = assumptionsOf(experiment), versions, machine, signal } = init
  const chance = subjectOf(experiment).readsData ? await chanceAccuracy(experiment, signal) : undefined
  const study: Study = {
    experiment,
    tuning,
    reported,
    baselines,
    warnings,
    validation,
    chance,
    commands,
    notes,
    assumptions,
    versions,
    machine
  }
  const runs = resultsOf(study)
  const failures = failuresOf(study)
  init.onProgress?.({ phase: 'reporting', done: runs.length, failed: failures.length, running: 0, total: runs.length + failures.length })
  const { cells, summary } = await writeReport(study, store, signal, init.figure)
  return { cells, runs, failures, summary, study, report: join(store.path, 'report.html') }
}

/** Runs a small part of a simulated experiment in real processes, and then simulates the same runs. */
async function runValidation(init: CompareInit, store: Store): Promise<{ rows: ValidationRow[]; failures: RunFailure[] }> {
  const experiment = await realPart(init.experiment, init.signal)
  const real = await execute(init, store, reportedRuns(experiment, new Map()), 'running')
  const simulated = await execute(init, store, simulatedPart(experiment, real.results), 'running')
  return { rows: validationRows(real.results, simulated.results), failures: [...real.failures, ...simulated.failures] }
}

/** Returns the outcome of every run, executing those that have no stored result. */
async function execute(init: CompareInit, store: Store, specs: readonly RunSpec[], phase: Progress['phase']): Promise<Runs> {
  const { signal, now } = init
  const found = new Map<string, RunResult>()
  const failed = new Map<string, string>()
  const unique = [...new Map(specs.map(spec => [spec.id, spec])).values()]
  const missing: RunSpec[] = []
  for (const spec of unique) {
    const result = store.read(spec)
    if (result === undefined) missing.push(spec)
    else found.set(spec.id, result)
  }
  const startedAt = now()
  let running = 0
  let ended = 0
  const reportProgress = () => {
    const left = ended === 0 ? undefined : ((now() - startedAt) / ended) * (missing.length - ended)
    const done = found.size
    init.onProgress?.({ phase, done, failed: failed.size, running, total: unique.length, ...(left === undefined ? {} : { left }) })
  }
  const onStart = () => {
    running++
    reportProgress()
  }
  const onEnd = (spec: RunSpec, outcome: Outcome) => {
    running--
    ended++
    if ('error' in outcome) {
      failed.set(spec.id, outcome.error)
      init.onRun?.({ spec, error: outcome.error })
    } else {
      store.write(outcome.result, outcome.metrics)
      found.set(spec.id, outcome.result)
      init.onRun?.({ spec, result: outcome.result })
    }
    reportProgress()
  }
  if (missing.length > 0) reportProgress()
  const batch = { versions: init.versions, metricsOf: (spec: RunSpec) => store.metricsOf(spec), onStart, onEnd, signal }
  const isRemote = (spec: RunSpec) => init.onMesh !== undefined && spec.mode === init.experiment.mode
  const local = missing.filter(spec => !isRemote(spec))
  await init.onMesh?.({ ...batch, specs: missing.filter(isRemote), keyOf: spec => store.keyOf(spec) })
  await runOnThreads({ ...batch, specs: local.filter(spec => spec.mode === 'simulated'), threads: init.threads, python: init.python })
  // Real runs execute one at a time, so that they do not distort each other's timing.
  for (const spec of local) {
    if (spec.mode !== 'real') continue
    onStart()
    onEnd(spec, await init.real(spec, signal))
  }
  const results: RunResult[] = []
  const failures: RunFailure[] = []
  for (const spec of specs) {
    const result = found.get(spec.id)
    if (result !== undefined) results.push({ ...result, spec })
    else failures.push({ spec, error: failed.get(spec.id) ?? 'the run was never started' })
  }
  return { results, failures }
}
