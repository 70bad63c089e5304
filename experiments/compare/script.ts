/** The parts of a comparison that concern a user's script: its arguments, its job, and what is found out before the first run. */
import { hash } from 'node:crypto'
import { readFileSync } from 'node:fs'
import { join, resolve } from 'node:path'
import { InvalidParametersError } from '../../common/index.ts'
import { projectFolder } from '../../files/projects/index.ts'
import { makeFolder } from '../../mesh/state/index.ts'
import type { JobSpec } from '../../node/service-types.ts'
import { writeAtomicallySync } from '../../system/disk/index.ts'
import { readScriptCode } from '../../training/engines/pytorch/index.ts'
import { checkSpec, OpenedScript, withShortJobDefaults } from '../../training/simulation.ts'
import { hasPlaceholder, maySetOwnSeed, SEED_ADVICE, withArgument } from '../script-arguments.ts'
import { scriptWorkload, strategyNamed } from '../simulator/index.ts'
import { reportedRuns, runOf, STRATEGY_OPTION } from './runs.ts'
import { isUnchanged, type OpenedFiles, openedFilesOf } from './script-files.ts'
import { startingChoice } from './tuning.ts'
import type { Experiment, RunSpec } from './types.ts'

/** The file in the output folder that keeps a {@link ScriptProfile}, so that a resumed comparison has the same step time. */
const PROFILE_FILE = 'script.json'
const PROFILE_VERSION = 1
/** The first steps also allocate memory and check the loss. */
const WARM_UP_STEPS = 3
const MAX_TIMED_STEPS = 30
const MAX_TIMED_MS = 3000
/** The approximate memory of a process that has imported PyTorch. */
const PROCESS_BYTES = 500e6
/** The memory for one parameter with its gradient, its optimizer state and their copies. */
const BYTES_PER_PARAMETER = 48

/** What a short run of the script has shown. */
export interface ScriptProfile {
  /** The samples of a whole run, and of one trainer in a step. */
  samples: number
  batch: number
  /** The median time of such a step on this machine. */
  computeMs: number
  parameters: number
  isOnGpu: boolean
  warnings: string[]
  opened?: OpenedFiles
  /** A digest of the initial weights for each seed with which the script has started. */
  weights?: Record<number, string>
}

/** Returns the fields of a run's job that its script needs. */
export function scriptJobOf(spec: RunSpec): Pick<JobSpec, 'model' | 'project' | 'scriptArgs' | 'seed' | 'strategy' | 'strategyOptions'> {
  const { model, project, args, seed, strategy, options } = spec
  return {
    model: resolve(model),
    project: projectFolder(resolve(), model, project),
    scriptArgs: hasPlaceholder(args!, 'seed') ? withArgument(args!, 'seed', String(seed)) : args!,
    seed,
    strategy,
    strategyOptions: options
  }
}

/**
 * Runs the script for a few steps, unless the output folder has the result of that already. Mistakes are then reported once.
 *
 * @throws InvalidParametersError if the script fails, or if its seeds would all begin with the same weights unasked
 */
export async function profileScript(
  experiment: Experiment,
  { python, digest, out, signal }: { python: string; digest: string; out: string; signal: AbortSignal }
): Promise<ScriptProfile> {
  const variant = experiment.strategies[0]!
  const run = { purpose: 'tune', rate: 'given', delay: 'constant', seed: 0, lr: 0, choice: startingChoice(experiment, variant) } as const
  const spec = { ...runOf(experiment, variant, run), strategy: 'allreduce', options: {} }
  const key = JSON.stringify([PROFILE_VERSION, digest, spec.model, spec.args, experiment.trainers])
  const path = join(out, PROFILE_FILE)
  const stored = readProfile(path)
  const profile =
    stored?.key === key && isUnchanged(spec, stored.profile.opened) ? stored.profile : await measure(spec, experiment, python, signal)
  const seeds = needsOwnWeights(experiment) ? [spec.seed, spec.seed + 1] : []
  profile.weights ??= {}
  for (const seed of seeds) {
    if (profile.weights[seed] !== undefined) continue
    const script = await OpenedScript.open({ spec: scriptJobOf({ ...spec, seed }), python, signal })
    profile.weights[seed] = weightsOf(script)
    await script.close()
  }
  makeFolder(out)
  writeAtomicallySync(path, [`${JSON.stringify({ key, profile })}\n`], { flush: 'nothing' })
  if (new Set(seeds.map(seed => profile.weights![seed])).size === 1) throw sameWeightsError(spec)
  return profile
}

/** Checks the seeds by the script's text, where no Python runs it on this machine. @throws InvalidParametersError */
export async function checkSeedsInText(experiment: Experiment): Promise<void> {
  const spec = reportedRuns(experiment, new Map()).find(({ args }) => !hasPlaceholder(args!, 'seed'))
  if (spec === undefined || !needsOwnWeights(experiment)) return
  const { model, project } = scriptJobOf(spec)
  if (maySetOwnSeed(await readScriptCode({ model, project: project! }))) throw sameWeightsError(spec)
}

function needsOwnWeights({ seeds, sameWeights }: Experiment): boolean {
  return seeds.length > 1 && !sameWeights
}

function sameWeightsError({ args }: RunSpec): Error {
  const advice = hasPlaceholder(args!, 'seed')
    ? 'let the script set its seed before it builds the model, or pass --same-weights'
    : SEED_ADVICE
  return new InvalidParametersError(`all seeds would begin with the same weights, so their spread would be too small; ${advice}`)
}

/** Call it before the script's first step. */
function weightsOf({ first }: OpenedScript): string {
  return hash('sha256', first.arenas.parameters.subarray(0, first.engine.layout.total))
}

async function measure(spec: RunSpec, experiment: Experiment, python: string, signal: AbortSignal): Promise<ScriptProfile> {
  const warnings = new Set<string>()
  const log = (level: string, lines: string[]) => void (level === 'warn' && warnings.add(lines.join(' ')))
  const began = Date.now()
  const script = await OpenedScript.open({ spec: scriptJobOf(spec), python, log, signal })
  const weights = { [spec.seed]: weightsOf(script) }
  const timed = await timeSteps(script, experiment.trainers, signal)
    .then(async timed => ({ ...timed, opened: openedFilesOf(spec, await script.openedFiles(), began) }))
    .finally(() => script.close())
  return { ...timed, weights, warnings: [...script.warnings, ...warnings] }
}

function readProfile(path: string): { key?: string; profile: ScriptProfile } | undefined {
  try {
    return JSON.parse(readFileSync(path, 'utf8'))
  } catch {
    // The script is timed again.
    return undefined
  }
}

async function timeSteps(script: OpenedScript, trainers: number, signal: AbortSignal): Promise<Omit<ScriptProfile, 'warnings'>> {
  const { samples, stepSamples, epochSamples, epochSteps, first } = script
  const batch = Math.ceil(stepSamples / trainers)
  const workload = scriptWorkload({ script, strategy: { synchronous: true, rounds: true }, hasChurn: false })
  const work = workload.open()
  const times: number[] = []
  // The last step of an epoch includes its validation, so it is taken only if it is the only one.
  const steps = Math.max(1, Math.min(epochSteps - 1, Math.ceil(samples / stepSamples) - 1, WARM_UP_STEPS + MAX_TIMED_STEPS))
  const timed = () => times.slice(Math.min(WARM_UP_STEPS, times.length - 1))
  for (let step = 0; step < steps && !workload.script.hasStopped; step++) {
    signal.throwIfAborted()
    const [began, start] = [performance.now(), step * stepSamples]
    await work.gradients({ epoch: 0, start, end: Math.min(start + batch, epochSamples) })
    await work.apply(step, 1)
    times.push(performance.now() - began)
    if (step > WARM_UP_STEPS && timed().reduce((sum, ms) => sum + ms) > MAX_TIMED_MS) break
  }
  const computeMs = Number(
    timed()
      .sort((a, b) => a - b)
      [timed().length >> 1]!.toPrecision(2)
  )
  return {
    samples,
    batch,
    computeMs,
    parameters: first.engine.layout.total,
    isOnGpu: first.engine.device.resident?.digest !== undefined
  }
}

/** Returns the options that a real job gives its strategy if the script takes only `steps` steps, and that job's warnings. */
export function optionsForSteps(
  script: string,
  { strategy, options }: Pick<RunSpec, 'strategy' | 'options'>,
  steps: number
): { options: RunSpec['options']; warnings: string[] } {
  const job = checkSpec({ model: script, scriptArgs: [], strategy, strategyOptions: options })
  const { spec, warnings } = withShortJobDefaults({ ...job, epochs: 1, batch: undefined, globalBatch: 1 }, steps)
  return { options: spec.strategyOptions, warnings }
}

/** Warns of each variant whose trainers would exchange their models at most twice. */
export function longRoundWarnings({ script, strategies, samples, batch, trainers }: Experiment): string[] {
  const steps = Math.ceil(samples / (batch * trainers))
  return strategies.flatMap(({ label, strategy: name, options, vary = {} }) => {
    const strategy = strategyNamed(name)
    const h = strategy.localSteps?.(strategy.create(optionsForSteps(script!, { strategy: name, options }, steps).options)) ?? 1
    if (2 * h < steps || h === 1 || `${STRATEGY_OPTION}h` in vary) return []
    return `${label} merges its replicas every ${h} steps, but the script takes only ${steps}; pass a lower --strategy-option h=N`
  })
}

/** Returns how many simulations of a script fit on this machine at once. Those on a GPU would all use the same one. */
export function parallelScripts({ parameters, isOnGpu }: ScriptProfile, trainers: number, cores: number): number {
  const fitting = Math.floor(process.availableMemory() / (trainers * (PROCESS_BYTES + BYTES_PER_PARAMETER * parameters)))
  return isOnGpu ? 1 : Math.max(1, Math.min(cores, fitting))
}
