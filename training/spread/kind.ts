import { type EnvironmentSpec, withoutSecrets } from '../../files/projects/index.ts'
import { type Environments, type JobKind, parseSpec } from '../../jobs/index.ts'
import { environmentsFor, type NodePython, packEnvironment, REQUIREMENTS_FEATURE, VARIABLES_FILE } from '../../jobs/python/index.ts'
import { pythonIsMissing } from '../engines/pytorch/index.ts'
import { pinnedTo } from '../hosting.ts'
import type { EndpointSettings } from '../trainer/network/endpoint.ts'
import { ownSlotOf, type SpreadRecord, specSchema, spreadRecord } from './records.ts'
import { SPREAD_KIND } from './types.ts'
import { type SpreadInit, SpreadWorker } from './worker-actor.ts'

/**
 * Returns the kind of job whose trainers compute rows for the script of `mesh python`.
 *
 * @param python - the node's interpreter; a node without one takes no part in these jobs
 */
export function spreadKind(
  python: string | undefined,
  environments: Environments | undefined,
  network: Pick<EndpointSettings, 'bulkPorts' | 'fabrics'>
): JobKind<SpreadRecord> {
  /** @throws InvalidParametersError if this node has not opted in to what the job needs */
  const interpreter = (spec: EnvironmentSpec, installing = environments?.forWorker): NodePython => {
    if (python === undefined) throw pythonIsMissing('a script')
    environmentsFor(spec, { python, ...installing })
    return { python, ...installing }
  }
  return {
    name: SPREAD_KIND,
    records: spreadRecord,
    worker: SpreadWorker,
    resultFiles: /(?!)/,
    otherFiles: /^(requirements\.safetensors|(environment|packages)\.json)$/,
    secretFiles: [VARIABLES_FILE],
    parseSpec(input) {
      const spec = parseSpec(specSchema, input)
      interpreter(spec, environments?.forSubmission)
      return spec
    },
    requiredFeatures: ({ requirements }) => ['python', ...(requirements === undefined ? [] : [REQUIREMENTS_FEATURE])],
    filesOf: ({ requirements }) => [requirements],
    async prepare(spec, submission) {
      // Listing the packages takes a second, and a trainer's results are compared with the script's anyway.
      if (spec.env === undefined && spec.requirements === undefined) return { spec, inputs: [] }
      const { names } = await packEnvironment(spec, interpreter(spec, environments?.forSubmission), submission)
      return { spec: withoutSecrets(spec), inputs: await submission.addInputs(names) }
    },
    // A trainer holds nothing that the script lacks.
    describe: record => ({
      epochSize: 0,
      inputs: record.inputs,
      idles: true,
      saving: 'on request',
      ...(record.spec.scriptJob === undefined ? { firstSlot: ownSlotOf(record) } : { barredSlot: ownSlotOf(record) })
    }),
    launch({ spec }, device) {
      const gpu = device.kind === 'gpu' ? device.uuid : undefined
      return { argument: { ...network, python: interpreter(spec), gpu } satisfies Partial<SpreadInit>, env: pinnedTo(device) }
    }
  }
}
