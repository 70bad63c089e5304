/** The part of `mesh doctor --gpu --mesh` that kills one of its own trainers, and compares the memory of that job with DDP's. */
import { join } from 'node:path'
import { GradmeshError } from '../../common/index.ts'
import { bytes, percent } from '../../common/text/index.ts'
import { SCRIPT_KIND } from '../../training/torchrun/types.ts'
import type { Finding } from './finding.ts'
import { attempt, type Bench, type FinishedJob, RECOVERY_FILE, runJob } from './gpu-jobs.ts'
import { REPORT, TOLERANCES } from './gpu-training.ts'

/** What a trainer may need beyond DDP, whatever its model's size. */
const ALLOWANCE_BYTES = 64 * 2 ** 20
/** The host's bytes for each parameter: in the state with Adam, and in the gradients with the two buffers of their exchange. */
const HOST_BYTES = { state: 12, gradients: 12 }

/** What the script prints. Under DDP, that is only its memory. */
interface Measured {
  peakBytes: number
  parameters: number
  /** The number of trainers in the last step. */
  trainers: number
  updateError: number
}

/** @param width - that of the model's eight layers. By default, one more copy of its gradients exceeds the allowance. */
export async function* checkRecovery({ node, signal, project }: Bench, gpus: number, width = 2560): AsyncGenerator<Finding> {
  const sizes = [width, gpus].map(String)
  const common = { project, where: { device: 'gpu' } }
  let own: Measured | undefined
  let hostBytes = 0
  yield await attempt('mesh recovery', 'broken', async () => {
    const spec = { ...common, model: join(project, RECOVERY_FILE), scriptArgs: ['attach', ...sizes], trainers: gpus, logEvery: 1 }
    const job = await runJob(node, spec as never, signal, { losesTrainer: true })
    own = measuredBy(job)
    hostBytes = job.hostBytes
    const { updateError, trainers } = own
    const together = { engine: 'pytorch', gpus, updateError, generations: job.generations, ...job.transports }
    const { exchange, channels } = job.transports
    const details = job.log.filter(line => /gradients|NCCL/.test(line))
    if (exchange.length > 0) details.push(`this node's exchange: ${exchange.join(', ')}; its channels: ${channels.join(', ')}`)
    const limit = TOLERANCES.fp32.update
    const difference = `the update differs from one GPU's by ${percent(updateError)} (limit ${percent(limit, 0)})`
    const message = `after the kill of a trainer, a script in bfloat16 ended on ${trainers} of ${gpus} GPUs, and ${difference}`
    const isRight = updateError <= limit && trainers === gpus && job.generations > 1
    return isRight ? { standing: 'ok', message, details, together } : { standing: 'broken', message, details, together, mend: REPORT }
  })
  if (own === undefined) return
  const { peakBytes, parameters } = own
  yield await attempt('mesh memory', 'lacks', async () => {
    const script = { kind: SCRIPT_KIND, script: RECOVERY_FILE, args: ['ddp', ...sizes], nprocPerNode: 1, nnodes: { min: 1, max: 1 } }
    const ddpPeakBytes = measuredBy(await runJob(node, { ...common, ...script } as never, signal)).peakBytes
    const together = { engine: 'pytorch', gpus, peakBytes, ddpPeakBytes }
    const message = `that job took at most ${bytes(peakBytes)} of a GPU, and DistributedDataParallel takes ${bytes(ddpPeakBytes)}`
    const fits = peakBytes <= ddpPeakBytes + ALLOWANCE_BYTES
    return fits ? { standing: 'ok', message, together } : { standing: 'lacks', message, together, mend: REPORT }
  })
  yield { check: 'mesh host', ...judgeHostMemory(hostBytes, parameters, gpus) }
}

function judgeHostMemory(hostBytes: number, parameters: number, gpus: number): Omit<Finding, 'check'> {
  if (hostBytes === 0) {
    const mend = "run this command on a machine with GPUs, as the node's user"
    return { standing: 'lacks', message: "the host's memory was not measured, because no trainer was visible here", mend }
  }
  const stateBytes = HOST_BYTES.state * parameters
  const together = { engine: 'pytorch', gpus, hostBytes, stateBytes }
  const message = `this node's trainers shared at most ${bytes(hostBytes)} of the host, and one state takes ${bytes(stateBytes)}`
  const fits = hostBytes <= stateBytes + HOST_BYTES.gradients * parameters + ALLOWANCE_BYTES
  return fits ? { standing: 'ok', message, together } : { standing: 'lacks', message, together, mend: REPORT }
}

function measuredBy({ log }: FinishedJob): Measured {
  const [, printed] = /measured (\{.*\})/.exec(log.join('\n')) ?? []
  if (printed === undefined) throw new GradmeshError('the script printed no result')
  return JSON.parse(printed)
}
