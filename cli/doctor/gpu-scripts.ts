/** The part of `mesh doctor --gpu` that runs scripts. A script compares its own result with a plain loop on the CPU. */
import { join } from 'node:path'
import { GradmeshError } from '../../common/index.ts'
import { counted, percent } from '../../common/text/index.ts'
import type { JobSpec } from '../../node/service-types.ts'
import type { Finding } from './finding.ts'
import { attempt, type Bench, linesOf, runJob, SCRIPT_FILE, toolPath } from './gpu-jobs.ts'
import { REPORT, TOLERANCES } from './gpu-training.ts'

const SAMPLES_PER_GPU = 4

export interface ScriptCheck {
  check: string
  /** The subject of the finding's message. */
  subject: string
  kind: 'loop' | 'trainer'
  gpus: number
  split?: Pick<JobSpec, 'shard' | 'pipeline'>
}

/** Runs a script, the Trainer and both splits on a machine's GPUs. */
export async function* checkScripts(bench: Bench, gpus: number): AsyncGenerator<Finding> {
  const first = await checkScript(bench, { check: 'script', subject: 'an attached script', kind: 'loop', gpus })
  yield first
  // The others would fail in the same way.
  if (first.together === undefined) return
  yield await checkScript(bench, { check: 'script trainer', subject: "Hugging Face's Trainer", kind: 'trainer', gpus })
  if (gpus === 1) return
  yield await checkScript(bench, { check: 'script shard', subject: `--shard ${gpus}`, kind: 'loop', gpus, split: { shard: gpus } })
  yield await checkScript(bench, { check: 'script pipeline', subject: '--pipeline 2', kind: 'loop', gpus: 2, split: { pipeline: 2 } })
}

export function checkScript({ node, signal, project }: Bench, { check, subject, kind, gpus, split }: ScriptCheck): Promise<Finding> {
  const script = { model: join(project, SCRIPT_FILE), project, scriptArgs: [kind, String(SAMPLES_PER_GPU * gpus)] }
  return attempt(check, 'broken', async () => {
    const job = await runJob(node, { ...script, ...split, trainers: gpus, where: { device: 'gpu' } } as never, signal).catch(error => {
      if (!(error instanceof GradmeshError && error.message.includes('are not installed'))) throw error
    })
    if (job === undefined) return { standing: 'lacks', message: `${subject} was not checked`, mend: 'install transformers and accelerate' }
    return judge(subject, gpus, job.log)
  })
}

/**
 * Runs the script as a plain loop under `mesh python`, with a node of that command's own.
 *
 * @param launcher - the words that start `mesh`
 */
export function checkDividedCalls(launcher: string[], python: string, gpus: number, signal: AbortSignal): Promise<Finding> {
  return attempt('script divided', 'broken', async () => {
    const lines = await runDivided(launcher, ['--python', python, '--trainers', String(gpus)], 'plain', gpus, signal)
    const problem = lines.find(line => /stays whole|has left|runs alone|cannot|no call was divided/.test(line))
    if (problem !== undefined) throw new GradmeshError(problem.replace(/^mesh: /, ''))
    const finding = judge('mesh python', gpus, lines)
    const isSlow = finding.standing === 'ok' && lines.some(line => line.includes('NCCL fails'))
    return isSlow ? { ...finding, standing: 'lacks', mend: 'make NCCL work between these GPUs; see docs/train/gpus.md' } : finding
  })
}

/** Lets `mesh python` decide by its own measurements whether a step of about 0.1 s is worth dividing. */
export function checkChoice(launcher: string[], python: string, gpus: number, signal: AbortSignal): Promise<Finding> {
  return attempt('script choice', 'broken', async () => {
    const lines = (await runDivided(launcher, ['--python', python], 'choice', gpus, signal)).flatMap(
      line => /^mesh: (.*)/.exec(line)?.[1] ?? []
    )
    const verdict = lines.find(line => line.startsWith('divided '))
    const refusal = lines.find(line => /stays whole|runs alone/.test(line))
    if (verdict === undefined) throw new GradmeshError(`without --trainers, ${refusal ?? lines.at(-1) ?? 'the command printed nothing'}`)
    return refusal === undefined
      ? { standing: 'ok', message: `without --trainers, mesh python ${verdict}` }
      : { standing: 'lacks', message: `without --trainers, ${refusal}`, mend: 'use mesh train for a model of this size' }
  })
}

function runDivided(launcher: string[], flags: string[], kind: string, gpus: number, signal: AbortSignal): Promise<string[]> {
  return linesOf([...launcher, 'python', '--embedded', ...flags, toolPath(SCRIPT_FILE), kind, String(SAMPLES_PER_GPU * gpus)], signal)
}

function judge(subject: string, gpus: number, log: string[]): Omit<Finding, 'check'> {
  const [, printed] = /the update differs from the CPU's by (\S+)/.exec(log.join('\n')) ?? []
  if (printed === undefined) throw new GradmeshError('the script printed no result')
  const [updateError, limit] = [Number(printed), TOLERANCES.fp32.update]
  const difference = `the update differs by ${percent(updateError)} (limit ${percent(limit, 0)})`
  const finding = { details: log.filter(line => /gradients|NCCL/.test(line)), together: { engine: 'pytorch', gpus, updateError } }
  const trained = `${subject} on ${counted(gpus, 'GPU')}`
  // A NaN fails this comparison too.
  if (updateError <= limit) return { ...finding, standing: 'ok', message: `${trained} matches the CPU: ${difference}` }
  return { ...finding, standing: 'broken', message: `${trained} does not match the CPU: ${difference}`, mend: REPORT }
}
