// Says in one sentence whether a job's machines pay, what costs most, and what would help.
import { percent } from '../../../../common/text/index.ts'
import type { SpeedRemedy, SpeedVerdict } from '../../../jobs/types.ts'
import { type Conditions, largest, SpeedModel } from './model.ts'
import { flagRemedies, MIN_GAIN } from './remedies.ts'
import type { Measured, SpeedReport } from './report.ts'

/** The speed over the whole job is named if it is below this share of the speed of a stable group. */
const NOTABLE_LOSS = 0.9

interface Finding {
  cause: NonNullable<SpeedVerdict['cause']>
  host?: string | undefined
  text: string
  remedies: SpeedRemedy[]
}

const rounded = (factor: number): string => factor.toFixed(factor < 9.95 ? 1 : 0)

/**
 * Returns nothing for a single trainer at which nothing costs much.
 *
 * @param reports - one for each trainer of a group
 * @param lifetime - at the job's end, what it has trained in all of its groups
 */
export function judge(reports: Measured[], lifetime?: SpeedReport['lifetime']): { message: string; verdict: SpeedVerdict } | undefined {
  if (!reports.some(one => one.samples > 0)) return undefined
  const model = new SpeedModel(reports)
  const isPreliminary = reports.some(one => one.awaitsRound)
  const flags = flagRemedies(model)
  const findings = [groupFinding(model, flags), loaderFinding(model), ...mainFindings(model)].filter(found => found !== undefined)
  const finding = findings.length === 0 ? undefined : largest(findings, ({ remedies }) => remedies.at(-1)?.gain ?? 1)
  if (reports.length === 1 && finding === undefined) return undefined

  const [fastest, ...others] = model.speeds.keys()
  const best = largest(model.trainers, one => one.samples / (one.computeMs + one.dataWaitMs))
  const speedup = 1 / (others.length > 0 ? model.gain({ exclude: others }) : model.gainAlone(best))
  const overall = lifetime && (speedup * lifetime.samples) / lifetime.ms / model.rate
  const clauses: string[] = []
  if (reports.length > 1) {
    const [who, alone] = others.length > 0 ? [`${model.speeds.size} machines`, fastest] : [`${reports.length} trainers`, 'the fastest one']
    const early = isPreliminary ? 'until they first average, ' : ''
    clauses.push(`${early}${who} ${lifetime === undefined ? 'train' : 'trained'} ${comparison(speedup)} ${alone} would alone`)
    if (overall && overall < NOTABLE_LOSS * speedup)
      clauses[0] += ` (with all pauses and changes of trainers, ${comparison(overall)} ${alone})`
  }
  if (finding !== undefined) clauses.push(finding.text + advice(finding.remedies))
  const verdict: SpeedVerdict = {
    isFinal: lifetime !== undefined,
    trainers: reports.length,
    machines: model.speeds.size,
    fastest,
    samplesPerSecond: 1000 * model.rate,
    speedup,
    ...(overall !== undefined && { overallSpeedup: overall }),
    ...(finding && { cause: finding.cause }),
    ...(finding?.host !== undefined && { host: finding.host }),
    remedies: [...new Set([...(finding?.remedies ?? []), ...findings.flatMap(({ remedies }) => remedies)])]
  }
  return { message: clauses.join('; '), verdict }
}

function comparison(speedup: number): string {
  if (Math.abs(speedup - 1) <= 0.05) return 'about as fast as'
  return speedup > 1 ? `${rounded(speedup)} times as fast as` : `${rounded(1 / speedup)} times slower than`
}

function advice([first, second]: SpeedRemedy[]): string {
  if (first === undefined) return ''
  const caveat = (second ?? first).settings?.interval === undefined ? '' : ', though it may then need more steps'
  const alternative = second === undefined ? '' : `, or ${second.action} about ${rounded(second.gain)} times`
  return `, and ${first.action} would make the job about ${rounded(first.gain)} times as fast${alternative}${caveat}`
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
