import { rm } from 'node:fs/promises'
import { join } from 'node:path'
import { InvalidParametersError, MAX_TRAINERS } from '../../common/index.ts'
import { specDefaults, withoutImplied } from '../../common/options/index.ts'
import { scriptFolders } from '../../files/index.ts'
import { type EnvironmentSpec, emptyPlaces } from '../../files/projects/index.ts'
import { type Environments, type JobKind, parseSpec } from '../../jobs/index.ts'
import { environmentsFor, type NodePython, REQUIREMENTS_FEATURE, VARIABLES_FILE } from '../../jobs/python/index.ts'
import { FRESH_START, ORIGINAL_FEATURE, SNAPSHOT_FILE } from '../../jobs/records.ts'
import type { Device } from '../../mesh/index.ts'
import { pythonIsMissing } from '../engines/pytorch/index.ts'
import { CHECKPOINT_FOLDER, type ScriptRecord, scriptRecord, submittedSchema } from './records.ts'
import { allowsOtherSizes } from './restarts/sizes-core.ts'
import { prepareJob } from './submission.ts'
import { SCRIPT_KIND, scriptOptions } from './types.ts'
import { type ScriptInit, ScriptWorker } from './worker/calls.ts'

/** The feature of a node that was started with `--python`. */
export const PYTHON_FEATURE = 'python'

/**
 * Returns the kind of job that runs a Python script as torchrun does.
 *
 * @param python - the node's interpreter; a node without one takes no part in these jobs
 * @param places - the node's folder for the private folders of scripts
 * @param numa - where the node's GPUs are attached, by their UUIDs
 */
export function scriptKind(
  devices: readonly Device[],
  python: string | undefined,
  environments?: Environments,
  places?: string,
  numa?: ReadonlyMap<string, ScriptInit['numa']>
): JobKind<ScriptRecord> {
  const gpus = Object.fromEntries(devices.flatMap(({ id, kind, uuid }) => (kind === 'gpu' && uuid !== undefined ? [[id, uuid]] : [])))
  /** @throws InvalidParametersError if this node has not opted in to what the job needs */
  const interpreter = (spec: EnvironmentSpec, installing = environments?.forWorker): NodePython => {
    if (python === undefined) throw pythonIsMissing('a script')
    environmentsFor(spec, { python, ...installing })
    return { python, ...installing, places }
  }
  return {
    name: SCRIPT_KIND,
    records: scriptRecord,
    worker: ScriptWorker,
    // A job's results are the last snapshots of its checkpoint folder and of its project.
    resultFiles: new RegExp(`^checkpoints/\\d{16}/(state\\.safetensors|manifest\\.json)$|${SNAPSHOT_FILE.source}`),
    otherFiles: /^((project|resume|requirements)\.safetensors|(environment|packages|left-behind)\.json)$/,
    secretFiles: [VARIABLES_FILE],
    get features() {
      return python === undefined ? [] : [PYTHON_FEATURE, ORIGINAL_FEATURE, ...(environments?.features ?? [])]
    },
    checkpoints: {
      readStart: async () => FRESH_START,
      failureMessage: ({ job }, cause) => `${cause}; to get what it has saved, run: mesh fetch ${job} --out runs/${job}`
    },
    parseSpec(input) {
      const given = parseSpec(submittedSchema, input)
      const spec = { ...specDefaults(scriptOptions), ...withoutImplied(scriptOptions, given) }
      interpreter(spec)
      const { nnodes, nprocPerNode } = spec
      const [least, most] = nprocPerNode === 'auto' ? [1, MAX_TRAINERS] : [nprocPerNode, nprocPerNode]
      const [min, max] = [nnodes.min * least, nnodes.max * most].map(count => Math.min(count, MAX_TRAINERS)) as [number, number]
      if (spec.isPlain ? max > 1 : spec.spread !== undefined)
        throw new InvalidParametersError('isPlain needs one process, and spread needs isPlain')
      const trainers = min === max ? min : min === 1 && max === MAX_TRAINERS ? 'all' : { min, max }
      return { ...spec, trainers, ...(!allowsOtherSizes(given) && { keepsSize: true }) }
    },
    requiredFeatures: ({ requirements }) => [
      PYTHON_FEATURE,
      ...(requirements === undefined ? [] : [REQUIREMENTS_FEATURE]),
      ORIGINAL_FEATURE
    ],
    filesOf: ({ project, resume, requirements, share = [] }) => [project, resume, requirements, ...share],
    sharing: spec => spec,
    nodeLayout: ({ nnodes, nprocPerNode }) => ({ ...nnodes, devices: nprocPerNode === 'auto' ? 'all' : nprocPerNode }),
    prepare: (spec, submission) => prepareJob(spec, submission, interpreter(spec, environments?.forSubmission)),
    describe: ({ inputs, spec }) => ({
      epochSize: 0,
      inputs,
      idles: true,
      runsScript: true,
      awaitsCopy: spec.isPlain && !spec.privateFolder,
      saving: 'by itself',
      // Two branches might write to one shared disk, so `auto` waits.
      generations: { algorithm: SCRIPT_KIND, waitForSlowNodes: true, mayBranch: spec.onSplit === 'continue' }
    }),
    ...(python !== undefined && scriptFolders),
    removeWorkingFiles: async folder => {
      await emptyPlaces(folder)
      await rm(join(folder, CHECKPOINT_FOLDER), { recursive: true, force: true, maxRetries: 3 })
    },
    launch: ({ spec }, { uuid = '' }) => ({
      argument: { python: interpreter(spec), gpus, numa: numa?.get(uuid) } satisfies Partial<ScriptInit>
    })
  }
}
