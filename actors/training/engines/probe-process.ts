// Runs one small session on the execution provider named in the first argument, or the training trial that the second argument describes.
// It sends its parent the result, or a one-line reason for the failure.
import { withoutInternals } from './engine-error.ts'
import { type ProbeReply, runSession } from './probe.ts'

const [provider = 'cpu', trial] = process.argv.slice(2)
let reply: ProbeReply = {}
try {
  if (trial === undefined) await runSession(provider)
  else reply = { result: await (await import('./device-trial.ts')).runTrial({ ...JSON.parse(trial), provider }) }
} catch (error) {
  const message = error instanceof Error ? error.message : String(error)
  reply = { problem: withoutInternals(trial === undefined ? message.split('\n')[0] : message) }
}
process.send?.(reply, () => process.exit(0))
