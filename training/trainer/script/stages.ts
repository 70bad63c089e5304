/*
 * A script may train several times. Each loop over epochs is a stage with a model, data and limits of its own, so a trainer opens a new run
 * for it.
 *
 * 1. The main trainer's script reaches another `job.epochs` during `export`. It saves the arenas among its files, and replies
 *    `hasNextStage`.
 * 2. Its trainer opens a new run in the same Python process, checks the script again, and publishes that finding.
 * 3. The others see the finding and let their scripts follow. Once all report `awaitsStage`, a new generation starts from the first one's
 *    state. If a generation would start from an earlier stage, its members offer the state that their scripts have built instead.
 */
import { setTimeout as sleep } from 'node:timers/promises'
import type { ScriptStage } from '../../../jobs/records.ts'
import type { CheckedScript } from '../../engines/script/description.ts'
import type { JobRecord } from '../../job/records.ts'
import { formatsOf, nextFinding, stageNumber, withCheckedScript, withGivenSteps } from '../../job/script/submission.ts'
import type { Generation } from '../loops/generations-core.ts'
import type { NodeClient } from '../network/node-client.ts'
import type { TrainingRun } from '../run/run.ts'

const POLL_INTERVAL_MS = 250

/** Returns the record of the latest stage that a job has begun. A restarted trainer gets its first record again, even an unchecked one. */
export async function latestStage(record: JobRecord, node: NodeClient): Promise<JobRecord> {
  if (record.script === undefined) return record
  const { value } = await node.agree(nextFinding(record), null)
  return value === null ? record : await latestStage(withCheckedScript(record, JSON.stringify(value)).record, node)
}

/** Resolves when this trainer's script or that of another one has reached a further stage. */
export async function nextStage(run: TrainingRun, node: NodeClient): Promise<ScriptStage> {
  for (;;) {
    const before = run.progress.step
    await sleep(POLL_INTERVAL_MS, undefined, { ref: false })
    // A trainer that still takes steps has not been left behind.
    if (run.progress.step !== before && !run.finished) continue
    // A node that is ending this trainer does not answer.
    const { value } = await node.agree(nextFinding(run.job), null).catch(() => ({ value: null }))
    if (value !== null) return (value as CheckedScript).stage!
    if (!run.engine.script?.hasNextStage) continue
    const { step, epoch, position } = run.progress
    const epochs = (run.job.script?.stage?.epochs ?? 0) + epoch + Number(position > 0)
    // The change counts as a step, so that votes and the names of checkpoints tell the two stages apart.
    return { number: stageNumber(run.job.script) + 1, step: step + 1, epochs, samples: run.samples }
  }
}

/**
 * Lets a script that has taken all steps of its stage run on to the next one, and returns the unchecked record of that.
 *
 * @returns undefined if the script has missed steps, so that it has to start again
 */
export async function leaveStage(run: TrainingRun, stage: ScriptStage): Promise<JobRecord | undefined> {
  await run.device.idle()
  if (!run.initialised || !run.finished || run.progress.step + 1 !== stage.step) return undefined
  await run.engine.script!.reachNextStage!()
  return {
    ...run.job,
    spec: withGivenSteps(run.job),
    script: { ...formatsOf(run.job), stage, isUnchecked: true, followsStage: true }
  }
}

/** Whether a generation starts from a state of another stage than the run's. Its trainer then waits for the next one. */
export function isOfOtherStage({ record: { resume } }: Generation, run: TrainingRun): boolean {
  return resume.step < (run.job.script?.stage?.step ?? 0) || run.engine.script?.hasNextStage === true
}
