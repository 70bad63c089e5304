import { InvalidParametersError } from '../common/index.ts'
import { devicesFor } from '../experiments/mesh-devices.ts'
import { type Candidate, candidates, choose, predictScaling } from '../experiments/simulate/measured.ts'
import { modelOf, type SimulateOptions, type SimulationSettings } from '../experiments/simulate/simulate.ts'
import { networkOf, prepareRun, sampleLinks, timeSteps } from '../library/commands.ts'
import type { JobSpec } from '../node/service-types.ts'
import { printingProgress } from './auto-strategy.ts'
import { type Context, runContext } from './context.ts'
import { requireNode } from './control/discover.ts'

type Settings = Omit<SimulationSettings, 'strategies' | 'networks'> & { strategies?: Candidate[] }

/** Runs `mesh simulate --from-mesh`. The strategies default to allreduce and the one that `--strategy auto` would choose. */
export async function simulateMesh(
  context: Context,
  { strategies, ...settings }: Settings,
  { node, data, ...options }: SimulateOptions & { node?: string; data?: string }
): ReturnType<typeof predictScaling> {
  const { signal } = options
  const subject = data === undefined ? { model: modelOf(settings, []) } : { spec: await jobOf(context, settings, data) }
  const { client } = await requireNode({ base: context.stateBase, node, mesh: context.mesh, signal })
  const { members } = await client.status({ signal })
  const devices = devicesFor(members)
  if (devices.size < 2) {
    throw new InvalidParametersError(
      `--from-mesh needs two nodes with devices to measure a link, but the mesh has ${devices.size}; add one, or use --network instead`
    )
  }
  const progress = printingProgress(context, signal)
  const report = await sampleLinks(client, [...devices.keys()], progress)
  const job =
    subject.spec === undefined
      ? { ...subject.model, summary: 'the devices were not timed; pass --data to do so' }
      : await timeSteps(client, subject.spec, progress)
  const network = networkOf(report, members, devices)
  if (network === undefined) throw new InvalidParametersError(`no link could be measured; run ${context.mesh} doctor --mesh to see why`)
  const { parameters, batch, stepMs } = job
  const { summary, ...measured } = network
  context.output.record({ type: 'measured', ...measured, parameters, batch, stepMs, timed: data !== undefined })
  context.output.lines([summary, job.summary, ''])
  if (strategies === undefined) {
    const all = candidates({})
    const { chosen } = await choose(network, job, all, signal)
    strategies = all.filter((candidate, i) => i === 0 || candidate === chosen)
  }
  const model = data === undefined ? {} : { model: undefined, parameters, stepMs }
  return await predictScaling(network, { ...settings, ...model, batch }, strategies, options)
}

/** Returns the job that `mesh train` would submit for the model and the data. */
async function jobOf(context: Context, { model, batch, parameters, stepMs }: Settings, data: string): Promise<JobSpec> {
  if ((parameters ?? stepMs) !== undefined) {
    throw new InvalidParametersError("with --data, the model's size and step time are measured; omit --parameters and --step-ms")
  }
  return (await prepareRun(runContext(context), { model, batch, data, detach: true })).spec
}
