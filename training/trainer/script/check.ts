// Lets the first trainers of a script check it on their own devices. They then go on, so nothing runs twice.
import { dirname } from 'node:path'
import { isDeepStrictEqual } from 'node:util'
import { CrashedError, InvalidParametersError, MalformedError } from '../../../common/index.ts'
import { findDataChange } from '../../../datasets/index.ts'
import { isAboutMissingData } from '../../../files/sharing/advice.ts'
import type { Remedy } from '../../../jobs/index.ts'
import type { SavedRun } from '../../checkpoint/saved-run.ts'
import { ownDataset } from '../../engines/pytorch/own-data.ts'
import { checkSignature } from '../../engines/pytorch/signature.ts'
import type { CheckedScript } from '../../engines/script/description.ts'
import { checkCheckpoint } from '../../job/prepare/check-checkpoint.ts'
import type { JobRecord } from '../../job/records.ts'
import { checkResumePoint } from '../../job/resume-point.ts'
import { nextFinding, withCheckedScript } from '../../job/script/submission.ts'
import { blamesFullDisk } from '../../spec/failure-message.ts'
import type { NodeClient } from '../network/node-client.ts'
import type { TrainingRun } from '../run/run.ts'
import type { InitialState } from '../session/initial-state.ts'

/** Another node may have the package, the file or the working GPU that these errors miss. */
const LOCAL_ERROR = /^Python raised (ModuleNotFoundError|ImportError|FileNotFoundError|PermissionError)\b|CUDA|out of memory/

/**
 * Runs a script up to its first step, and completes the run's record with what the first trainer to get there has found.
 *
 * @throws InvalidParametersError for a mistake in the script or its job, MalformedError if this node differs from the first one
 */
export async function checkScript(run: TrainingRun, initialState: InitialState, node: NodeClient): Promise<void> {
  const script = run.engine.script!
  const { saved } = initialState
  const warnings = saved === undefined ? [] : await load(run, initialState, saved)
  const { stage, followsStage } = run.job.script!
  const own = { ...((await script.check()) as CheckedScript), stage }
  const { spec } = withCheckedScript(run.job, JSON.stringify(own)).record
  if (saved !== undefined) {
    const change = await findDataChange(saved, ownDataset(own.signature.data))
    checkResumePoint(spec.resume!, saved, spec, change)
    if (change !== undefined) warnings.push(change.description)
    const { steps = Number.POSITIVE_INFINITY } = run.job.spec
    if (saved.progress.step - (stage?.step ?? 0) >= steps)
      warnings.push(`the run has already reached its limit of ${steps} steps; raise --steps to train on`)
  }

  await node.awaitOriginal(run.job)
  const { value, isFirst } = await node.agree(nextFinding(run.job), { ...own, warnings: [...own.warnings, ...warnings] })
  const agreed = value as CheckedScript
  checkSignature('the script', agreed.signature, own.signature)
  if (!isDeepStrictEqual(agreed.signature.data, own.signature.data)) {
    throw new MalformedError('the script has another number of epochs or steps on this node than on the one that checked it')
  }
  run.job = withCheckedScript(run.job, JSON.stringify(agreed)).record
  run.dataset = ownDataset(agreed.signature.data)

  await run.device.replace(script.store())
  if (followsStage && isFirst) {
    // This script has run the code between the stages as the main one, so the others copy its state.
    run.progress = { step: stage!.step, epoch: 0, position: 0 }
    run.initialised = true
    const line = (level: 'info' | 'warn', text: string) => ({
      type: 'log' as const,
      level,
      message: `stage ${stage!.number}: ${text}`,
      node: node.peer
    })
    const loops = own.summary.filter(text => /^(model|loop):/.test(text))
    return await node.notify({
      type: 'events',
      events: [...loops.map(text => line('info', text)), ...own.warnings.map(text => line('warn', text))]
    })
  }
  // Like any trainer, this one has no state to vote with until its first generation has begun.
  run.initialised = false
  run.progress = { step: 0, epoch: 0, position: 0 }
  initialState.isPreloaded = true
}

/** Gives the script the state of the checkpoint that its job resumes from, and returns warnings. */
async function load({ job: { spec }, engine, part }: TrainingRun, initialState: InitialState, saved: SavedRun): Promise<string[]> {
  const folder = dirname(saved.state)
  const request = { folder, optimizer: spec.optimizer, isSplit: part !== undefined, seed: spec.seed }
  const warnings = await checkCheckpoint(request, engine).catch(error => {
    // The user knows the checkpoint by the path that was given.
    throw error instanceof InvalidParametersError ? new InvalidParametersError(error.message.replaceAll(folder, spec.resume!)) : error
  })
  await initialState.load()
  return warnings
}

/** Returns what may help a trainer that has failed to load. A mistake that the check of a script finds fails the whole job. */
export async function remedyAfterLoading(error: unknown, record: JobRecord, node: NodeClient): Promise<Remedy> {
  if (!record.script?.isUnchecked || !(error instanceof InvalidParametersError || error instanceof CrashedError)) return 'elsewhere'
  if (blamesFullDisk(error)) return 'elsewhere'
  const isLocal = LOCAL_ERROR.test(error.message) || isAboutMissingData(error.message)
  if (isLocal && !record.script.followsStage && node.peer !== record.submitter) return 'elsewhere'
  // If these calls fail, so will the report of the failure.
  await node.awaitOriginal(record).catch(() => {})
  const { value } = await node.agree(nextFinding(record), null).catch(() => ({ value: null }))
  return value === null ? 'nothing' : 'elsewhere'
}
