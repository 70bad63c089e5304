/** The process that tries an execution provider. See `tryProvider` and `tryTraining`. */
import { connectToParent, type Side } from '../../system/ipc/index.ts'
import { withoutInternals } from '../engines/engine-error.ts'
import { type ProbeProcess, type ProbeReply, runSession, type Trial } from '../engines/probe.ts'

async function probe(request: Trial | string): Promise<ProbeReply> {
  try {
    if (typeof request !== 'string') return { result: await (await import('./device-trial.ts')).runTrial(request) }
    await runSession(request)
    return {}
  } catch (error) {
    const message = error instanceof Error ? error.message : String(error)
    return { problem: withoutInternals(typeof request === 'string' ? message.split('\n')[0] : message) }
  }
}

connectToParent<Side, ProbeProcess>({ calls: { probe } })
