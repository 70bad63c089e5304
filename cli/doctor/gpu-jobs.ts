/** Runs the jobs of `mesh doctor --gpu`, and reads their measurements. */
import { execFile } from 'node:child_process'
import { copyFile, mkdir, mkdtemp, rm, writeFile } from 'node:fs/promises'
import { createRequire } from 'node:module'
import { tmpdir } from 'node:os'
import { dirname, join } from 'node:path'
import { promisify } from 'node:util'
import { GradmeshError } from '../../common/index.ts'
import type { JobEvent, NodeService } from '../../node/service-types.ts'
import { arenaBytes } from './arena-memory.ts'
import type { Finding } from './finding.ts'

/** The files of python/gradmesh_engine/tools that the jobs train. */
export const BENCHMARK_FILE = 'benchmark.py'
export const SCRIPT_FILE = 'benchmark_script.py'
export const RECOVERY_FILE = 'recovery_script.py'
/** A job that takes longer than this hangs. It includes the start of Python and of the GPUs' libraries. */
const JOB_TIMEOUT_MS = 600_000
/** The trainers hold a state on the host for longer than this when their group changes. */
const MEMORY_INTERVAL_MS = 100

type Metrics = Extract<JobEvent, { type: 'metrics' }>

/** Where the jobs run. */
export interface Bench {
  node: NodeService
  signal: AbortSignal
  /** A temporary folder, and the one in it that has the Python files. */
  folder: string
  project: string
  stepsPerReport: number
}

/** What a job that has finished has reported. */
export interface FinishedJob {
  job: string
  parameters: number | undefined
  metrics: Metrics[]
  /** Its log without repetitions, which says how its trainers exchange their gradients. */
  log: string[]
  generations: number
  /** Where this node's trainers have summed their gradients, and the transports of their channels. */
  transports: { exchange: string[]; channels: string[] }
  /** For a job that loses a trainer: the most shared memory that this node's trainers have held together since their first step. */
  hostBytes: number
}

/** The medians of a job's steps. */
export interface Speed {
  samplesPerSecond: number
  computeMs: number
  /** The time of the exchange in the trainer that spends the least in it, because the others also wait for that one. */
  exchangeMs: number
  dataWaitMs: number
}

export function toolPath(name: string): string {
  return join(dirname(createRequire(import.meta.url).resolve('gradmesh/package.json')), 'python/gradmesh_engine/tools', name)
}

/** Yields the findings of some checks, which get a temporary folder. */
export async function* onBench(
  given: Omit<Bench, 'folder' | 'project'>,
  checks: (bench: Bench) => AsyncGenerator<Finding>
): AsyncGenerator<Finding> {
  const folder = await mkdtemp(join(tmpdir(), 'gradmesh-doctor-'))
  try {
    // A model's whole folder travels with its job.
    const project = join(folder, 'project')
    await mkdir(project)
    for (const name of [BENCHMARK_FILE, SCRIPT_FILE, RECOVERY_FILE]) await copyFile(toolPath(name), join(project, name))
    yield* checks({ ...given, folder, project })
  } finally {
    await rm(folder, { recursive: true, force: true })
  }
}

/** Turns a job that fails into a finding, so that the report goes on. */
export async function attempt(check: string, standing: Finding['standing'], run: () => Promise<Omit<Finding, 'check'>>): Promise<Finding> {
  try {
    return { check, ...(await run()) }
  } catch (error) {
    if (!(error instanceof GradmeshError) || error.name === 'AbortedError') throw error
    const mend = 'stop other programs that use the GPUs and try again; if it still fails, send the report that this command writes'
    return { check, standing, message: `training failed: ${error.message}`, mend }
  }
}

/**
 * Runs a job to its end.
 *
 * @throws GradmeshError if it fails or hangs, and as soon as it loses a trainer, unless it is meant to
 */
export async function runJob(
  node: NodeService,
  spec: Parameters<NodeService['submit']>[0],
  interrupt: AbortSignal,
  { losesTrainer = false } = {}
): Promise<FinishedJob> {
  const timeout = AbortSignal.timeout(JOB_TIMEOUT_MS)
  const signal = AbortSignal.any([interrupt, timeout])
  const { job, parameters } = await node.submit(spec, { signal })
  const metrics: Metrics[] = []
  const log = new Set<string>()
  const exchange = new Set<string>()
  const channels = new Set<string>()
  let generations = 0
  const pids = new Set<number>()
  let hostBytes = 0
  const sampling = setInterval(() => {
    if (losesTrainer) hostBytes = Math.max(hostBytes, arenaBytes([...pids]))
  }, MEMORY_INTERVAL_MS)
  const failure = (reason: string) => new GradmeshError([reason, ...[...log].slice(-2)].join('; '))
  try {
    for await (const event of node.follow(job, { signal })) {
      if (event.type === 'metrics' && event.step !== metrics.at(-1)?.step) {
        for (const trainer of (await node.status({ signal })).trainers.filter(own => own.job === job)) {
          pids.add(trainer.pid)
          if (trainer.step === 0) continue
          if (trainer.exchange !== undefined) exchange.add(trainer.exchange)
          for (const [name, count] of Object.entries(trainer.channels ?? {})) if (count > 0) channels.add(name)
        }
      }
      if (event.type === 'metrics') metrics.push(event)
      if (event.type === 'generation') generations = event.generation
      if (event.type === 'log') log.add(node.withHostNames?.(event.message) ?? event.message)
      if (losesTrainer) continue
      if (event.type === 'log' && event.level === 'error') throw failure('a trainer failed')
      if (event.type === 'generation' && event.generation > 1) throw failure(`the trainers changed (${event.reason})`)
    }
    signal.throwIfAborted()
    const { state, message } = await node.job(job, { signal })
    if (state !== 'done') throw failure(message ?? `the job was ${state}`)
    const transports = { exchange: [...exchange], channels: [...channels] }
    return { job, parameters, metrics, log: [...log], generations, transports, hostBytes }
  } catch (error) {
    // The next job needs the GPUs. Stopping fails only if this one has already ended.
    await node.stop(job).catch(() => {})
    throw timeout.aborted ? failure(`it did not finish within ${JOB_TIMEOUT_MS / 1000} s`) : error
  } finally {
    clearInterval(sampling)
  }
}

/**
 * Runs a command to its end, and returns the lines that it has printed.
 *
 * @throws GradmeshError with its last line if it fails or hangs
 */
export async function linesOf([program, ...args]: string[], signal: AbortSignal): Promise<string[]> {
  const { stdout, stderr } = await promisify(execFile)(program!, args, { signal, timeout: JOB_TIMEOUT_MS }).catch(error => {
    signal.throwIfAborted()
    const lastLine = `${error.stderr ?? ''}`.split('\n').findLast(line => line !== '' && !line.startsWith('mesh: '))
    throw new GradmeshError(error.killed ? `it did not finish within ${JOB_TIMEOUT_MS / 1000} s` : (lastLine ?? error.message))
  })
  return `${stdout}${stderr}`.split('\n')
}

/** Reads the line with which BENCHMARK_FILE ends. `setting` names its PyTorch and its backend. */
export function printedSpeed(lines: string[]): { samplesPerSecond: number; setting: string } {
  const [, speed, setting] = /([\d.]+) samples\/s (with PyTorch .*)/.exec(lines.join('\n')) ?? []
  if (setting === undefined) throw new GradmeshError('the script printed no speed')
  return { samplesPerSecond: Number(speed), setting }
}

/** Returns the optimizer's state after a job's last step. @param folder - a folder for a copy of its checkpoint */
export async function optimizerStateOf(node: NodeService, { job }: FinishedJob, folder: string): Promise<Float32Array> {
  const { readSafetensors } = await import('../../training/index.ts')
  const names = (await node.files(job)).map(({ name }) => name).filter(name => name.endsWith('/state.safetensors'))
  const path = join(folder, `${job}.safetensors`)
  await writeFile(path, node.file(job, names.sort().at(-1)!))
  return (await readSafetensors(path)).tensors.get('@optimizer')!.data
}

/** Measures the steps after the first `warmUp`, which allocate memory and select kernels. */
export function speedOf({ metrics }: FinishedJob, warmUp: number): Speed {
  const timed = metrics.filter(({ step }) => step > warmUp)
  const trainers = [...Map.groupBy(timed, ({ trainer }) => trainer).values()]
  const medians = (value: (event: Metrics) => number): number[] =>
    trainers.map(events => events.map(value).sort((a, b) => a - b)[events.length >> 1])
  return {
    samplesPerSecond: medians(event => event.samplesPerSecond).reduce((a, b) => a + b, 0),
    computeMs: Math.max(...medians(event => event.computeMs)),
    exchangeMs: Math.min(...medians(event => event.exchangeMs + (event.aheadMs ?? 0))),
    dataWaitMs: Math.max(...medians(event => event.dataWaitMs ?? 0))
  }
}
