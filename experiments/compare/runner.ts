import { join } from 'node:path'
import { stringify } from 'yaml'
import { makeFolder } from '../../mesh/state/index.ts'
import { type Outcome, runOnThreads } from './pool.ts'
import { conclusions } from './report/conclusions.ts'
import { figuresOf } from './report/figures.ts'
import { renderPng, renderSvg } from './report/render.ts'
import { html } from './report/report.ts'
import { csv, parquet } from './report/tables.ts'
import { reportedRuns } from './runs.ts'
import { Store } from './store.ts'
import { type Cell, primaryCells, summarise } from './summary.ts'
import { tune, tunedRates } from './tuning.ts'
import type { Churn, Experiment, RunFailure, RunResult, RunSpec, Runs } from './types.ts'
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
  versions: RunResult['versions']
  /** A description of this machine for the report. Real runs that were timed on another machine are repeated. */
  machine: string
  /** Executes one real run. */
  real(spec: RunSpec, signal: AbortSignal): Promise<Outcome>
  /** Whether to validate the simulation by also running a small part of the experiment in real processes. */
  besideReal?: boolean
  /** The commands that reproduce the report, which it lists. */
  commands: readonly string[]
  /** Further lines for the report. */
  notes: readonly string[]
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
  /** The report's conclusions, as one paragraph. */
  summary: string
  /** The absolute path of `report.html`. */
  report: string
}

/** Runs or resumes a comparison and writes its report. @throws AbortedError if interrupted; completed runs stay stored */
export async function runComparison(init: CompareInit): Promise<Comparison> {
  const { experiment } = init
  const store = new Store(init.out, init.versions, init.machine)
  store.file('experiment.yaml', stringify(experiment))
  const tuned = await tune(experiment, specs => execute(init, store, specs, 'tuning'))
  const { results, failures } = await execute(init, store, reportedRuns(experiment, tunedRates(experiment, tuned)), 'running')
  const allFailures = [...tuned.failures, ...failures]
  const all = [...tuned.results, ...results]
  const validation = init.besideReal ? await runValidation(init, store) : undefined
  allFailures.push(...(validation?.failures ?? []))
  init.onProgress?.({
    phase: 'reporting',
    done: all.length,
    failed: allFailures.length,
    running: 0,
    total: all.length + allFailures.length
  })

  const cells = summarise(experiment, results, failures)
  const text = conclusions(experiment, cells, allFailures, tuned)
  makeFolder(join(store.path, 'figures'))
  const figures: { figure: ReturnType<typeof figuresOf>[number]; svg: string }[] = []
  for (const figure of figuresOf(experiment, primaryCells(cells))) {
    init.signal.throwIfAborted()
    const svg = await renderSvg(figure.spec)
    figures.push({ figure, svg })
    store.file(join('figures', `${figure.name}.svg`), svg)
    store.file(join('figures', `${figure.name}.png`), await renderPng(svg))
    store.file(join('figures', `${figure.name}.vl.json`), `${JSON.stringify(figure.spec)}\n`)
  }
  store.file('results.csv', csv(all))
  store.file('results.parquet', parquet(all))
  store.file('reading.txt', `${text}\n`)
  const wall = all.reduce((sum, r) => sum + r.wall, 0)
  const { commands, notes } = init
  const page = html({
    experiment,
    cells,
    figures,
    conclusions: text,
    failures: allFailures,
    ...(validation === undefined ? {} : { validation: validation.rows }),
    commands,
    versions: {
      gradmesh: `${init.versions.gradmesh} (code ${init.versions.code})`,
      'ONNX Runtime': init.versions.onnxruntime,
      Node: init.versions.node,
      on: init.machine
    },
    notes,
    assumptions: assumptions(experiment),
    wall
  })
  store.file('report.html', page)
  return { cells, runs: all, failures: allFailures, summary: text, report: join(store.path, 'report.html') }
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
  const simulated = missing.filter(spec => spec.mode === 'simulated')
  const metricsOf = (spec: RunSpec) => store.metricsOf(spec)
  await runOnThreads({ specs: simulated, threads: init.threads, versions: init.versions, metricsOf, onStart, onEnd, signal })
  // Real runs execute one at a time, so that they do not distort each other's timing.
  for (const spec of missing) {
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

function assumptions({ mode, computeMs, delays, network, links, churn, arithmetic, batch }: Experiment): string[] {
  if (mode === 'real') {
    return [
      'All trainers share one machine and compete for its cores, caches and memory.',
      'A straggler is a trainer process that is paused for part of every 100 ms.',
      'Synchronous trainers pause during evaluation, and that time is included. Asynchronous trainers continue, and every evaluation but the last uses the model of one trainer instead of the average.',
      'Trainers on one machine run allreduce in shared memory, and that traffic is not counted as bytes sent.'
    ]
  }
  return [
    `A step of ${batch} samples takes ${computeMs} ms on every trainer, multiplied by the delay model's factor. The gradients are real.`,
    ...(delays.some(delay => delay.startsWith('trace:'))
      ? ['With a delay trace, a step takes the traced time, scaled in proportion to its number of samples.']
      : []),
    `The network is ${network}${links === undefined ? '' : `, except for the links in ${links}`}. Each trainer's network card sends one transfer and receives one transfer at a time, in arrival order. A message takes the latency plus its size divided by the bandwidth.`,
    ...(churn === undefined ? [] : [churnText(churn)]),
    arithmetic === undefined
      ? 'Summing arrays and applying updates take no virtual time.'
      : `Arrays are summed at ${arithmetic} GB/s. Applying updates takes no virtual time.`,
    'Asynchronous trainers take their samples from one shared queue, as if the sample ledger were synchronized instantly.',
    'Every trainer runs on its own node, so a hierarchical allreduce is a ring allreduce.',
    'Evaluations take no virtual time.'
  ]
}

function churnText(churn: Churn): string {
  const when =
    'trace' in churn
      ? `fail, leave and join as listed in ${churn.trace}`
      : `fail after ${churn.mtbf} ms and are replaced ${churn.repair} ms later, on average`
  return `Trainers ${when}. A joining trainer takes no time to start.`
}
