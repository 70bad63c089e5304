import { isFinal, type JobEvent, type JobStatus } from '../actors/training/service-types.ts'
import { type FollowInit, followJob } from '../library/commands.ts'
import { createView, type JobView, observe, progressLine } from './terminal/job-view.ts'
import type { Output } from './terminal/output.ts'

export interface ShowJobInit extends FollowInit {
  output: Output
  /** Replaces each event before it is used. */
  rewrite?(event: JobEvent): JobEvent
  /** Receives each event before it is shown. */
  onEvent?(event: JobEvent): void
  /** Set it if the caller reports a failure of the job as its own error, so that the reason is not printed twice. */
  reportsFailure?: boolean
}

/** Prints a job's events as they arrive, until the job ends. @returns the final view of the job */
export async function showJob({ output, rewrite, onEvent, reportsFailure, ...init }: ShowJobInit): Promise<JobView> {
  const { source, job, signal } = init
  const readLength = async () => {
    const { spec, epochSize }: JobStatus = await source.service.job(job, { signal })
    return { epochs: spec.epochs, ...(spec.steps !== undefined && { steps: spec.steps }), epochSize }
  }
  const view = createView({ job, ...(await readLength()) })
  for await (const received of followJob(init)) {
    const event = rewrite?.(received) ?? received
    // The length of a script is known once its first trainer has checked it.
    if (event.type === 'generation' && view.epochSize === 0) Object.assign(view, await readLength())
    onEvent?.(event)
    output.record(event)
    const lines = observe(view, event)
    // Update the live line first, because it is redrawn below each printed line. The job's final state is printed below the live line.
    if (event.type === 'state' && isFinal(event.state)) output.endLive()
    else output.setLive(progressLine(view, output.columns - 1))
    if (reportsFailure && event.type === 'state' && event.state === 'failed') continue
    for (const { text, live } of lines) if (live || !output.live) output.line(text)
  }
  output.endLive()
  return view
}
