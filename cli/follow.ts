import { setTimeout as sleep } from 'node:timers/promises'
import { AbortedError } from '../common/index.ts'
import { plain } from '../common/text/index.ts'
import { causeOf } from '../jobs/events/generation-cause.ts'
import { IdleNodes } from '../jobs/events/idle-nodes.ts'
import { type FollowInit, followJob } from '../library/commands.ts'
import { createView, type JobView, observe, progressLine } from '../library/job-view.ts'
import { isFinal, type JobEvent, type JobStatus, type NodeService } from '../node/service-types.ts'
import type { Context } from './context.ts'
import { otherNode } from './control/discover.ts'
import { withOmittedLines } from './terminal/omitted-lines.ts'
import type { Output } from './terminal/output.ts'
import { ScriptView } from './terminal/script-view.ts'

const POLL_INTERVAL_MS = 100
const RESTART_POLL_INTERVAL_MS = 1000
const RESTART_TIMEOUT_MINUTES = 10

export interface ShowJobInit extends FollowInit {
  output: Output
  /** Shows what a script prints. @default one for the main trainer's output */
  script?: ScriptView
  /** Replaces each event before it is used. */
  rewrite?(event: JobEvent): JobEvent
  /** Receives each event before it is shown. */
  onEvent?(event: JobEvent): void | Promise<void>
  /** Selects the events whose lines the caller prints later, or not at all. */
  defers?(event: JobEvent): boolean
  /** Set it if the caller reports a failure of the job as its own error, so that the reason is not printed twice. */
  reportsFailure?: boolean
}

/** Prints a job's events as they arrive, until the job ends. @returns the final view of the job */
export async function showJob({
  output,
  script = new ScriptView(output),
  rewrite,
  onEvent,
  defers,
  reportsFailure,
  ...init
}: ShowJobInit): Promise<JobView> {
  const { source, job, signal } = init
  const readLength = async () => {
    const status: JobStatus = await source.service.job(job, { signal })
    const { kind, spec, epochSize } = status
    const stage = status.stage ?? { step: 0, epochs: 0 }
    return { epochs: stage.epochs + spec.epochs, steps: spec.steps && stage.step + spec.steps, epochSize, reportsSteps: kind === undefined }
  }
  const view = createView({ job, ...(await readLength()) })
  const idle = new IdleNodes()
  async function* events(): AsyncGenerator<JobEvent> {
    for await (const received of followJob(init)) {
      const event = rewrite?.(received) ?? received
      // The length of a script is known once its first trainer has checked it, and changes with each stage.
      if (event.type === 'generation' && (view.epochSize === 0 || causeOf(event).isNewStage)) Object.assign(view, await readLength())
      await onEvent?.(event)
      yield* withOmittedLines(source.service, job, event, { isShown: script.isShown, signal })
    }
  }
  for await (const event of events()) {
    idle.observe(event)
    output.record(event)
    const before = script.liveLine
    const lines = script.observe(event)?.map(text => ({ text, live: true })) ?? observe(view, event)
    // Update the live line first, because it is redrawn below each printed line. The job's final state is printed below the live line.
    if (!(event.type === 'state' && isFinal(event.state)))
      output.setLive(script.liveLine ?? progressLine(view, output.columns - 1), script.liveLine !== before)
    else if (before === undefined) output.endLive()
    else output.clearLive()
    if (reportsFailure && event.type === 'state' && event.state === 'failed') continue
    if (defers?.(event)) continue
    for (const { text, live } of lines) if (live || !output.live) output.line(text)
  }
  output.endLive()
  if (view.reportsSteps && view.state === 'done') for (const line of idle.lines()) output.line(plain(line))
  return view
}

/**
 * Returns the node through which a job is followed once `lost` is gone: another one on this machine, or `lost` when it has restarted.
 * Only a command in a terminal waits for a restart, because a program that runs the command may need its exit code to restart the node.
 */
export async function replaceNode(context: Context, lost: NodeService, job: string, signal: AbortSignal): Promise<NodeService | undefined> {
  const { output, now } = context
  const other = await otherNode(context, job)
  if (other !== undefined || !output.live) return other
  const deadline = now() + RESTART_TIMEOUT_MINUTES * 60_000
  output.endLive()
  output.warn(`this command has lost its node; waiting up to ${RESTART_TIMEOUT_MINUTES} minutes for it to be started again`)
  output.line('press Ctrl-C to stop waiting; that does not stop the job')
  while (now() < deadline) {
    await sleep(RESTART_POLL_INTERVAL_MS, undefined, { signal }).catch(() => {
      throw new AbortedError('interrupted')
    })
    if ((await lost.job(job, { signal }).catch(() => undefined)) === undefined) continue
    output.line('the node is back')
    return lost
  }
  return undefined
}

/** Says on the live line what the submission of a script is waiting for. */
export function announceCheck<T>(output: Output, submission: Promise<T>): Promise<T> {
  output.setLive('waiting for the script to reach its first step', true)
  return submission.finally(() => output.clearLive())
}

/** Shows what a script prints on an embedded node while its submission waits for the check, which lasts until its first step. */
export async function showDuringCheck<T>(node: NodeService, output: Output, script: ScriptView, submission: Promise<T>): Promise<T> {
  const checked = new AbortController()
  const { signal } = checked
  const show = async (): Promise<void> => {
    let job: string | undefined
    while (job === undefined) job = await sleep(POLL_INTERVAL_MS, undefined, { signal }).then(async () => (await node.jobs())[0]?.job)
    for await (const received of node.follow(job, { signal })) {
      for await (const event of withOmittedLines(node, job, received, { isShown: script.isShown, signal })) {
        const lines = script.observe(event)
        if (lines === undefined) continue
        if (script.liveLine === undefined) output.clearLive()
        else output.setLive(script.liveLine, true)
        output.lines(lines)
      }
    }
  }
  // The submission reports a failure, and lines that are missed here are shown after it.
  const showing = show().catch(() => {})
  try {
    return await submission
  } finally {
    checked.abort()
    await showing
    output.clearLive()
    script.rewind()
  }
}
