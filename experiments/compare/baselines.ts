/**
 * The runs that a comparison adds by itself: what a user could do without any other strategy than allreduce.
 *
 * A baseline is left out if one of the experiment's variants is the same run. One machine has no straggler and no churn, and under
 * `factors` or a delay trace it is the first machine. The compressed baselines are balanced if the uncompressed one is. The shortened one
 * is the fastest apart from PowerSGD, with the samples that fit into the time of the best strategy that finishes sooner. In the results,
 * the baselines come last, with their condition in the column `baseline_for`. report/races.ts chooses the targets.
 *
 * All baselines have the total batch and the tuned settings of plain allreduce, and one that fails is only a warning. Balanced allreduce
 * runs if the delay model is not `constant` and `workerSize` is 1. Allreduce without the stragglers runs if two machines remain, and no
 * file of links or churn numbers them. `int8` and `powersgd:4` run if allreduce waits for the network for over a quarter of its computing
 * time. The shortened schedule runs if `decay` is set, and a strategy finishes at least 5 % sooner.
 */
import { parseDelay } from '../simulator/index.ts'
import { conditionOf, digestOf, environmentOf, runOf, STRATEGY_OPTION } from './runs.ts'
import { withScores } from './scores.ts'
import { interval } from './statistics.ts'
import { subjectOf } from './subject.ts'
import { isComparable } from './summary.ts'
import { tune, tunedRates } from './tuning.ts'
import type { Condition, Experiment, RunResult, RunSpec, Runs, TunedRate, Variant } from './types.ts'

/** A link is slow if plain allreduce waits for it for more than this share of the time that it computes. */
const SLOW_LINK_SHARE = 0.25
/** The first loses next to nothing, and the second sends far less. */
const CODECS = ['int8', 'powersgd:4']
/** A strategy that takes more than this share of a baseline's time has about the same duration already. */
const SAME_DURATION = 0.95

export interface Baselines {
  /** The labels of each condition's baselines, plain allreduce first. They include those of the experiment's own variants that are one. */
  labels: Record<string, string[]>
  tuning: Runs
  runs: Runs
  /** For each condition that has one: the baseline whose schedule is shortened to the duration of a strategy, and that strategy. */
  shortened?: Record<string, { label: string; rival: string }>
}

/** A baseline of one condition, and the settings of that condition that it escapes. */
interface Remedy {
  variant: Variant
  environment?: Condition
}

interface BaselinesInit {
  /** A script's experiment must have the target of its reported runs. */
  experiment: Experiment
  tuned: ReadonlyMap<string, TunedRate>
  reported: Runs
  execute(specs: RunSpec[], phase: 'tuning' | 'running'): Promise<Runs>
}

/** Runs the baselines of every condition. All have the total batch size of plain allreduce, so they share its tuned settings. */
export async function runBaselines({ experiment, tuned, reported, execute }: BaselinesInit): Promise<Baselines> {
  const plain = plainAllreduce(experiment)
  const added = { ...experiment, strategies: experiment.strategies.includes(plain) ? [] : [plain] }
  const tuning = await tune(added, specs => execute(specs, 'tuning'))
  const settings = tuned.get(plain.label) ?? tunedRates(withScores(added, tuning).experiment, tuning).get(plain.label)
  const labels = Object.fromEntries(experiment.delays.map(name => [name, [] as string[]]))
  const known = [...reported.results, ...reported.failures]
    .map(run => run.spec)
    .filter(spec => spec.rate === 'tuned' || !tuned.has(spec.label))
  const remedies = new Map<string, Remedy>()

  const missingRuns = (name: string, remedy: Remedy): RunSpec[] => {
    const specs = runsOf(experiment, name, remedy, settings)
    const same = known.find(spec => conditionOf(spec) === name && digestOf(spec) === digestOf(specs[0]!))
    const { label } = same ?? specs[0]!
    labels[name] = [...new Set([...labels[name]!, label])]
    remedies.set(`${name} ${label}`, remedy)
    if (same !== undefined) return []
    known.push(...specs)
    return specs
  }
  const run = (remediesOf: (name: string) => Remedy[]) => {
    const specs = experiment.delays.flatMap(name => remediesOf(name).flatMap(remedy => missingRuns(name, remedy)))
    return execute(specs, 'running')
  }

  const first = await run(name => [{ variant: plain }, ...uncompressed(experiment, plain, name)])
  const second = await run(name => {
    const own = [...reported.results, ...first.results].filter(({ spec }) => conditionOf(spec) === name && spec.label === labels[name]![0])
    return own.some(waitsForLink) ? compressed(experiment, plain, name) : []
  })
  const primary = [...reported.results, ...first.results, ...second.results].filter(
    ({ spec }) => spec.rate === 'tuned' || !tuned.has(spec.label)
  )
  const shortened: Baselines['shortened'] = {}
  const third = await run(name => {
    const results = primary.filter(({ spec }) => conditionOf(spec) === name)
    const match = matchDuration(experiment, results, labels[name]!)
    if (match === undefined) return []
    const { variant, environment } = remedies.get(`${name} ${match.baseline}`)!
    const label = `${match.baseline}, shortened`
    shortened[name] = { label, rival: match.rival }
    return [{ variant: { ...variant, label, samples: match.samples }, environment }]
  })
  const all = [first, second, third]
  const runs = { results: all.flatMap(own => own.results), failures: all.flatMap(own => own.failures) }
  const { target } = experiment
  const scored = 'score' in target ? { ...experiment, score: { ...target, target: target.score } } : experiment
  return { labels, shortened, tuning, runs: withScores(scored, runs).runs }
}

/**
 * A strategy that finishes first has a decayed learning rate while its baselines still have a high one, which flatters it at any target.
 * This finds the best such strategy, and the samples that the fastest baseline can train on in its time.
 *
 * @param results - the runs of one condition
 */
function matchDuration(
  { decay, seeds }: Experiment,
  results: RunResult[],
  baselines: string[]
): { baseline: string; rival: string; samples: number } | undefined {
  if (decay === undefined) return undefined
  const means = [...Map.groupBy(results.filter(isComparable), run => run.spec.label).values()]
    .filter(runs => runs.length === seeds.length)
    .map(runs => ({ ...runs[0]!.spec, time: interval(runs.map(run => run.time)).mean, loss: interval(runs.map(run => run.loss!)).mean }))
  const exact = means.filter(({ label, options }) => baselines.includes(label) && options['codec'] !== CODECS[1])
  const [fastest] = exact.sort((a, b) => a.time - b.time)
  if (fastest === undefined) return undefined
  const sooner = means.filter(({ label, time }) => !baselines.includes(label) && time < SAME_DURATION * fastest.time)
  const [rival] = sooner.sort((a, b) => a.loss - b.loss)
  return rival && { baseline: fastest.label, rival: rival.label, samples: Math.ceil((fastest.samples * rival.time) / fastest.time) }
}

/** Returns the experiment's own variant with plain allreduce, or else a new one that is like its first variant. */
function plainAllreduce(experiment: Experiment): Variant {
  const { strategies } = experiment
  const sizes = strategies.map(variant => variant.trainers ?? experiment.trainers)
  const trainers = sizes.includes(experiment.trainers) ? experiment.trainers : Math.max(...sizes)
  const candidates = strategies.filter((_, i) => sizes[i] === trainers)
  const isOption = (name: string) => name.startsWith(STRATEGY_OPTION)
  const own = candidates.find(
    ({ strategy, options, balance, vary = {} }) =>
      strategy === 'allreduce' && !balance && Object.keys(options).length === 0 && !Object.keys(vary).some(isOption)
  )
  if (own !== undefined) return own
  const { args, batch, samples, vary: all = {} } = candidates[0]!
  const vary = Object.fromEntries(Object.entries(all).filter(([name]) => !isOption(name)))
  return { label: 'plain allreduce', strategy: 'allreduce', options: {}, trainers, args, batch, samples, vary }
}

function uncompressed(experiment: Experiment, plain: Variant, name: string): Remedy[] {
  const { workerSize = 1, network } = experiment
  const { trainers = experiment.trainers, batch = experiment.batch } = plain
  const { delay: text, links, churn } = environmentOf(experiment, name)
  const delay = parseDelay(text)
  const onMachines = (machines: number, label: string): Variant => ({
    ...plain,
    label,
    trainers: machines * workerSize,
    // A script divides its own batch.
    ...(subjectOf(experiment).readsData && { batch: Math.round((batch * trainers) / (machines * workerSize)) })
  })
  const stragglers = delay.model === 'straggler' && delay.factor > 1 ? (delay.count ?? 1) : Number(delay.model === 'pause')
  const healthy = stragglers > 0 ? trainers / workerSize - stragglers : 0
  const alone = { delay: healthy > 0 ? 'constant' : text, network, links: undefined, churn: undefined }
  const remedies: Remedy[] = [{ variant: onMachines(1, 'one machine'), environment: alone }]
  if (balances(experiment, plain, name)) remedies.push({ variant: { ...plain, label: 'balanced allreduce', balance: true } })
  // These files name machines by their numbers, which would change.
  const namesMachines = links !== undefined || (churn !== undefined && 'trace' in churn)
  if (healthy > 1 && !namesMachines)
    remedies.push({ variant: onMachines(healthy, 'allreduce without stragglers'), environment: { delay: 'constant' } })
  return remedies
}

function compressed(experiment: Experiment, plain: Variant, name: string): Remedy[] {
  const balance = balances(experiment, plain, name)
  return CODECS.map(codec => ({
    variant: { ...plain, label: `${balance ? 'balanced ' : ''}allreduce with ${codec}`, options: { codec }, balance }
  }))
}

function balances(experiment: Experiment, { trainers = experiment.trainers }: Variant, name: string): boolean {
  return trainers > 1 && experiment.workerSize === undefined && environmentOf(experiment, name).delay !== 'constant'
}

/** Trainers that exchange through shared memory report no traffic. */
function waitsForLink({ bytes, utilisation }: RunResult): boolean {
  return bytes > 0 && utilisation !== undefined && utilisation.exchange > SLOW_LINK_SHARE * utilisation.compute
}

/** The ids leave out the condition's name, so a run that several conditions share executes once. */
function runsOf(experiment: Experiment, name: string, { variant, environment }: Remedy, tuned: TunedRate | undefined): RunSpec[] {
  const { delay, network, links, churn, condition } = { ...environmentOf(experiment, name), ...environment }
  const settings = { ...experiment, conditions: undefined, network, links, churn }
  const { lr = variant.lr ?? experiment.lr, choice } = tuned ?? {}
  const isTaken = experiment.strategies.some(({ label }) => label === variant.label)
  const named = isTaken ? { ...variant, label: `${variant.label} (baseline)` } : variant
  return experiment.seeds.map(seed => ({
    ...runOf(settings, named, { purpose: 'run', rate: tuned ? 'tuned' : 'given', delay, seed, lr, choice }),
    ...(condition !== undefined && { condition }),
    baselineFor: name
  }))
}
