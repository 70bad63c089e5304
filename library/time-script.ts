// Chooses the settings of a script from a short trial, whose verdict says what would make it faster.
import type { JobSpec, NodeService, SpeedSettings, SpeedVerdict } from '../node/service-types.ts'
import { type MeasureOptions, runTimingJob } from './measure-mesh.ts'

/**
 * Takes a few real steps of a script in a job of its own, which delivers no files and never runs the code after the script's loop.
 *
 * @throws InvalidParametersError if the job is invalid, or GradmeshError if the trial fails
 */
export async function timeScript(
  service: NodeService,
  { after, resume, keepBest, earlyStop, ...spec }: JobSpec,
  options: MeasureOptions
): Promise<{ settings: SpeedSettings; reasons: string[] }> {
  const verdicts: { verdict: SpeedVerdict; message: string }[] = []
  options.onStatus?.('starting the script for a few timed steps')
  await runTimingJob(service, { ...spec, timingOnly: true, privateFolder: true }, options, event => {
    if (event.type === 'log' && event.verdict?.isFinal) verdicts.push({ verdict: event.verdict, message: event.message })
  })
  if (verdicts.length === 0) return { settings: {}, reasons: ['the trial had only one trainer, or too few steps to time'] }
  const [{ verdict, message }] = verdicts
  const [best] = verdict.remedies.filter(({ settings }) => settings !== undefined).sort((a, b) => b.gain - a.gain)
  const reasons = [`with ${spec.strategy}, ${message}`]
  if (best === undefined) reasons.push('no other flags would make it much faster')
  else if (!message.includes(best.action)) reasons.push(`${best.action} makes it about ${best.gain.toFixed(1)} times as fast`)
  return { settings: best?.settings ?? {}, reasons }
}
