// Searches the flags that would make a job faster.
import type { SpeedRemedy, SpeedSettings } from '../../../jobs/types.ts'
import { maxOf, type SpeedModel, sumOf } from './model.ts'

/** A remedy is worth naming if it makes the job this many times as fast. */
export const MIN_GAIN = 1.2
/** Local steps must be this many times as fast, because local SGD needs that many times the samples in bench/studies/gpt. */
export const MIN_LOCAL_GAIN = 1.6
/** Of the settings that reach this share of the best gain, the one that changes least is advised. */
const NEARLY_BEST = 0.85
/** The time of a smaller exchange is mostly latency, which no codec shortens. */
const MIN_CODED_BYTES = 256_000
/** The search leaves out up to this many of the slowest machines, or else all but the fastest. */
const MAX_EXCLUDED = 8
const INTERVALS = [2, 4, 8, 16, 32, 64, 128, 256, 512]

/** Returns the best flags that keep the job's strategy, and then those with local steps if they are much better still. */
export function flagRemedies(model: SpeedModel): SpeedRemedy[] {
  const { balance, codecs, maxInterval = 0 } = model.choices
  const groups = smallerGroups(model)
  // The trainers of one machine do not sum their gradients before they encode them.
  const mayCode = model.bytes >= MIN_CODED_BYTES && model.speeds.size === model.trainers.length
  const codings: SpeedSettings[] = [{}, ...(mayCode ? codecs.map(({ name }) => ({ codec: name })) : [])]
  const splits: SpeedSettings[] = balance?.isOn === false ? [{}, { balance: true }] : [{}]
  const exact = codings.flatMap(coding => groups.flatMap(group => splits.map(split => ({ ...split, ...coding, ...group }))))
  const intervals = model.speeds.size > 1 ? INTERVALS.filter(interval => interval <= maxInterval) : []
  const local = intervals.flatMap(interval => groups.map(group => ({ interval, ...group })))
  const first = simplestOf(model, exact, MIN_GAIN)
  return [first, simplestOf(model, local, MIN_LOCAL_GAIN * (first?.gain ?? 1))].filter(remedy => remedy !== undefined)
}

/** Returns the whole group, and then those without its slowest machines. */
function smallerGroups({ speeds, trainers, choices }: SpeedModel): SpeedSettings[] {
  const hosts = [...speeds.keys()]
  const sizes = Map.groupBy(trainers, one => one.host)
  const perTrainer = (host: string) => speeds.get(host)! / (sizes.get(host)?.length ?? 1)
  const slowestFirst = hosts.toSorted((a, b) => perTrainer(a) - perTrainer(b))
  const few = slowestFirst.slice(1, MAX_EXCLUDED + 1).map((_, i) => slowestFirst.slice(0, i + 1))
  const allowed = (exclude: string[]) =>
    !choices.isTrial || trainers.filter(one => !exclude.includes(one.host)).length >= choices.minTrainers
  return [{}, ...[...few, hosts.slice(1)].filter(exclude => exclude.length > 0 && allowed(exclude)).map(exclude => ({ exclude }))]
}

function simplestOf(model: SpeedModel, candidates: SpeedSettings[], minGain: number): SpeedRemedy | undefined {
  const rated = candidates.map(settings => ({ settings, gain: model.gain(settings) }))
  const enough = Math.max(minGain, NEARLY_BEST * maxOf(rated, ({ gain }) => gain))
  const chosen = rated.find(({ gain }) => gain >= enough)
  return chosen && { action: flagsOf(model, chosen.settings), ...chosen }
}

function flagsOf({ trainers, choices }: SpeedModel, { balance, codec, interval, exclude = [] }: SpeedSettings): string {
  const kept = trainers.filter(one => !exclude.includes(one.host))
  const flags: string[] = []
  if (balance) flags.push('--balance')
  if (balance && !choices.hasGlobalBatch) flags.push(`--global-batch ${Math.round(sumOf(kept, one => one.samples))}`)
  if (codec !== undefined) flags.push(`--codec ${codec}`)
  if (interval !== undefined) flags.push(`--strategy local-sgd --strategy-option h=${interval}`)
  if (exclude.length > 0) flags.push(`--exclude ${exclude.join(',')}`)
  if (exclude.length > 0 && kept.length < choices.minTrainers) flags.push(`--trainers ${kept.length}`)
  return flags.join(' ')
}
