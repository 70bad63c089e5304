// Says in one sentence whether a job's machines pay, what costs most, and what would help.
//
// A gain below 1.2 counts as "about as fast". `local-sgd` is advised only for a large further gain, because it needs more samples. A pass
// has a fixed part, such as Python's work for each layer, which the job finds by timing two batch sizes. Two machines can be more than
// twice as fast as one if they compute less padding.
import { percent } from '../../../common/text/index.ts'
import type { SpeedRemedy, SpeedVerdict } from '../../../jobs/types.ts'
import { advice, comparison, PLAIN_PYTHON_WINS, rounded, sidesOf, wholeClause } from '../../spec/speed-wording.ts'
import { type Conditions, largest, SpeedModel, sumOf } from './model.ts'
import { flagRemedies, MIN_GAIN } from './remedies.ts'
import type { Measured, SpeedReport } from './report.ts'

/** The speed over the whole job is named if it is below this share of the speed of a stable group. */
const NOTABLE_LOSS = 0.9
/** An estimate is given as a range if its ends differ by this factor. */
const NOTABLE_RANGE = 1.1

interface Finding {
  cause: NonNullable<SpeedVerdict['cause']>
  host?: string | undefined
  text: string
  remedies: SpeedRemedy[]
}

/** What is known at a job's end. */
export interface Ending {
  /** What it has trained in all of its groups. */
  lifetime: SpeedReport['lifetime']
  /** For a script that is done. Each stage has the reports of its longest group, and its samples after the first step. */
  whole?: { ms: number; outsideMs: number; stages: { reports: Measured[]; samples: number }[] } | undefined
}

/**
 * Returns nothing for a single trainer at which nothing costs much.
 *
 * @param reports - one for each trainer of a group
 */
export function judge(reports: Measured[], ending?: Ending): { message: string; verdict: SpeedVerdict } | undefined {
  if (!reports.some(one => one.samples > 0)) return undefined
  const model = new SpeedModel(reports)
  const isPreliminary = reports.some(one => one.awaitsRound)
  const flags = flagRemedies(model)
  const findings = [groupFinding(model, flags), loaderFinding(model), ...mainFindings(model)].filter(found => found !== undefined)
  const finding = findings.length === 0 ? undefined : largest(findings, ({ remedies }) => remedies.at(-1)?.gain ?? 1)
  if (reports.length === 1 && finding === undefined) return undefined

  const [fastest] = model.speeds.keys()
  const idle = [...model.speeds.keys()].filter(host => !model.trainers.some(one => one.host === host))
  const [speedup, maxSpeedup] = rangeOf(share => model.rate / new SpeedModel(reports, share).alone().rate)
  const whole = ending?.whole && wholeOf(ending.whole)
  const overall = whole ? whole.aloneMs / whole.ms : ending && (speedup * ending.lifetime.samples) / ending.lifetime.ms / model.rate
  const verdict: SpeedVerdict = {
    isFinal: ending !== undefined,
    trainers: reports.length,
    machines: model.speeds.size,
    fastest,
    samplesPerSecond: 1000 * model.rate,
    speedup,
    ...(maxSpeedup !== undefined && { maxSpeedup }),
    ...(overall !== undefined && { overallSpeedup: overall }),
    ...(whole && reports.length > 1 && { whole }),
    ...(idle.length > 0 && { idle }),
    ...(finding && { cause: finding.cause }),
    ...(finding?.host !== undefined && { host: finding.host }),
    remedies: [...new Set([...(finding?.remedies ?? []), ...findings.flatMap(({ remedies }) => remedies)])]
  }
  const clauses = reports.length > 1 ? comparisons(verdict, isPreliminary) : []
  if (reports.length > 1 && speedup < MIN_GAIN) clauses.push(...fixedPart(model))
  if (idle.length > 0) clauses.push(`${idle.join(', ')} had no samples, because a step has too few to divide`)
  if (finding !== undefined) clauses.push(finding.text + advice(finding.remedies))
  const remedy = model.choices.isScript ? finding?.remedies[0] : undefined
  if (remedy?.settings?.exclude?.length === model.speeds.size - 1 && MIN_GAIN * remedy.gain * (maxSpeedup ?? speedup) < 1)
    clauses.push(PLAIN_PYTHON_WINS)
  return { message: clauses.join('; '), verdict }
}

/** Returns an estimate for passes that are all fixed, and one for passes that are proportional to their samples if that is much higher. */
function rangeOf(estimate: (assumedShare: number) => number): [least: number, most?: number] {
  const [least, most] = [estimate(1), estimate(0)]
  return most > NOTABLE_RANGE * least ? [least, most] : [least]
}

function wholeOf({ ms, outsideMs, stages }: NonNullable<Ending['whole']>): SpeedVerdict['whole'] {
  const [aloneMs, maxAloneMs] = rangeOf(share => {
    const estimates = stages.map(({ reports, samples }) => {
      const model = new SpeedModel(reports, share)
      return { ...model.alone(), samples: samples + model.stepSamples }
    })
    const stepsMs = sumOf(estimates, ({ samples, rate }) => samples / rate)
    // The steps include the code between them. The rest is the script's start and end.
    return stepsMs + Math.max(0, outsideMs - sumOf(estimates, ({ samples, betweenMs }) => samples * betweenMs))
  })
  return { ms, aloneMs, ...(maxAloneMs !== undefined && { maxAloneMs }) }
}

function comparisons(verdict: SpeedVerdict, isPreliminary: boolean): string[] {
  const { speedup, maxSpeedup, overallSpeedup: overall, isFinal, whole } = verdict
  const [group, alone] = sidesOf(verdict)
  const steps = `${comparison(speedup, maxSpeedup)} ${alone} alone`
  const early = isPreliminary ? 'until they first average, ' : ''
  const doubt = maxSpeedup === undefined ? [] : ['it is unknown how much of a step is independent of its samples']
  if (whole !== undefined) return [wholeClause(verdict), `${early}their steps ran ${steps}`, ...doubt]
  const clauses = [`${early}${group} ${isFinal ? 'trained' : 'train'} ${steps} (estimated)`]
  if (overall && overall < NOTABLE_LOSS * speedup) {
    const most = maxSpeedup && (maxSpeedup * overall) / speedup
    clauses.push(`with all pauses and changes of trainers, they ran ${comparison(overall, most)} ${alone}`)
  }
  return [...clauses, ...doubt]
}

/** Says so if cutting a script's batches saves little. */
function fixedPart({ trainers }: SpeedModel): string[] {
  const shares = trainers.map(({ script, fixedShare = 0 }) => (script && script.samples < script.uncutSamples ? fixedShare : 0))
  const least = Math.min(...shares)
  if (least <= 1 / 2) return []
  return [`${percent(least, 0)} of a forward and backward pass does not depend on its samples, so only a larger batch would gain more`]
}

/** Returns the share of the time that the job would save under these conditions. */
const cost = (model: SpeedModel, without: Conditions): string => `${percent(1 - 1 / model.gain(without), 0)} of the time`

function remediesIf(action: string, gain: number): SpeedRemedy[] {
  return gain >= MIN_GAIN ? [{ action, gain }] : []
}

/** Blames the link or the slowest host, whichever costs more. */
function groupFinding(model: SpeedModel, flags: SpeedRemedy[]): Finding | undefined {
  const { trainers, speeds, choices } = model
  if (trainers.length === 1 && speeds.size === 1) return undefined
  const sampleMs = (one: Measured) => (one.computeMs + one.dataWaitMs) / one.samples
  const [slowest, fastest] = [largest(trainers, sampleMs), largest(trainers, one => -sampleMs(one))]
  const combined = trainers.reduce((sum, one) => sum + 1 / sampleMs(one), 0)
  const waitMs = choices.meets === 'never' ? 0 : slowest.samples * sampleMs(slowest) - model.stepSamples / combined
  const [hostGain, linkGain] = [model.stepMs / (model.stepMs - waitMs), model.gain({ link: 0 })]
  if (flags.length === 0 && Math.max(hostGain, linkGain) < MIN_GAIN) return undefined
  if (hostGain > linkGain) {
    const slowdown = sampleMs(slowest) / sampleMs(fastest)
    const [who, other] = slowest.host === fastest.host ? [`a trainer on ${slowest.host}`, 'another'] : [slowest.host, fastest.host]
    const isSlow = slowdown >= MIN_GAIN
    const text = isSlow ? `${who} needs ${rounded(slowdown)} times as long for a sample as ${other}` : 'a step does not divide evenly'
    const finer = choices.balance === undefined ? [] : remediesIf('--balance with more samples or ranks in a step', hostGain)
    return { cause: 'host', host: isSlow ? slowest.host : undefined, text, remedies: flags.length > 0 ? flags : finer }
  }
  const rarer = choices.meets === 'rounds' ? 'averaging a quarter as often' : 'four times as many samples in a step'
  const alone = speeds.size === 1 ? remediesIf('--trainers 1', model.gainAlone(fastest)) : []
  const remedies = [...flags, ...alone]
  const rarerGain = model.gain({ link: 1 / 4 })
  if (remedies.length === 0) remedies.push({ action: rarer, gain: rarerGain })
  else if (choices.meets === 'rounds' && rarerGain > remedies[0].gain) remedies.push({ action: rarer, gain: rarerGain })
  return { cause: 'link', text: `the ${speeds.size === 1 ? 'exchange' : 'link'} takes ${cost(model, { link: 0 })}`, remedies }
}

function loaderFinding(model: SpeedModel): Finding | undefined {
  const how = model.choices.isScript ? 'a higher num_workers' : 'faster storage or more CPU cores'
  const remedies = remediesIf(`a loader that keeps up (${how})`, model.gain({ loader: 0 }))
  if (remedies.length === 0) return undefined
  const worst = largest(model.trainers, one => one.dataWaitMs)
  const isLocal = model.speeds.size > 1 && model.trainers.every(one => one.host === worst.host || one.dataWaitMs < worst.dataWaitMs / 2)
  const text = `the loader${isLocal ? ` on ${worst.host}` : ''} takes ${cost(model, { loader: 0 })}`
  return { cause: 'loader', host: isLocal ? worst.host : undefined, text, remedies }
}

/** Looks at what the main trainer does while the others wait. */
function mainFindings(model: SpeedModel): Finding[] {
  const { isScript } = model.choices
  const saving = `saving a tenth as often (${isScript ? "the script's own files, or " : ''}--checkpoint-every)`
  const [work, rarer] = isScript
    ? ['code that only the main trainer runs', 'running it a tenth as often']
    : ['evaluation', 'evaluating a tenth as often (--evaluate-every)']
  const findings: Finding[] = [
    { cause: 'saving', text: `saving takes ${cost(model, { saving: 0 })}`, remedies: remediesIf(saving, model.gain({ saving: 0.1 })) },
    {
      cause: 'evaluation',
      text: `${work} takes ${cost(model, { evaluation: 0 })}`,
      remedies: remediesIf(rarer, model.gain({ evaluation: 0.1 }))
    }
  ]
  return findings.filter(({ remedies }) => remedies.length > 0)
}
