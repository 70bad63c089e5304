import { join } from 'node:path'
import { InvalidParametersError } from '../../common/index.ts'
import { namesLocations } from '../../datasets/index.ts'
import { scriptFolders } from '../../files/index.ts'
import { emptyPlaces, envFlags } from '../../files/projects/index.ts'
import type { Environments, JobKind } from '../../jobs/index.ts'
import { environmentsFor, REQUIREMENTS_FEATURE, VARIABLES_FILE } from '../../jobs/python/index.ts'
import {
  ORIGINAL_FEATURE,
  SNAPSHOT_FILE,
  TENSOR_INDEX,
  TENSOR_PIECE,
  TENSOR_PIECES_FEATURE,
  TRUSTED_NETWORK_FEATURE
} from '../../jobs/records.ts'
import { readManifest, resumePointOf } from '../checkpoint/saved-run.ts'
import { pinnedTo } from '../engines/probe.ts'
import { pythonIsMissing } from '../engines/pytorch/interpreter.ts'
import { pythonIn } from '../engines/registry.ts'
import { OUTPUT_FILE } from '../engines/script/description.ts'
import { sourceOf } from '../model/index.ts'
import { isPlugin, PLUGINS_FEATURE, pluginsOf } from '../names/plugins.ts'
import { isKerasFile, PYTORCH_ENGINE } from '../names/pytorch.ts'
import type { TrustedNetwork } from '../platform/trusted-network.ts'
import type { SharedData } from '../shared-data/shared-data.ts'
import { resumeFlags, withResumeAdvice } from '../spec/failure-message.ts'
import { loopOf } from '../spec/loop-owner.ts'
import { splitOf } from '../spec/split.ts'
import { strategyNamed } from '../strategies/index.ts'
import { checkStrategy } from './checks.ts'
import { usesOwnData } from './data.ts'
import { checkSpec, type JobRecord, jobRecord } from './records.ts'
import { nextFinding, withCheckedScript } from './script/submission.ts'
import { withVerdicts } from './speed/with-verdicts.ts'
import { prepareJob } from './submission.ts'
import { Trainer, type TrainerInit } from './trainer-actor.ts'

function replicaLayout(spec: JobRecord['spec'], requires: readonly string[] = []) {
  const split = splitOf(spec)
  if (split?.split === 'shard' && requires.includes(TRUSTED_NETWORK_FEATURE)) return { parts: split.count, oneNode: false, oneKind: true }
  return split && { parts: split.count, oneNode: split.split === 'shard' }
}

/** A node's settings for its trainers. */
interface TrainingNode extends Pick<TrainerInit, 'data' | 'engines' | 'bulkPorts' | 'fabrics'> {
  shared?: SharedData
  environments?: Environments
  /** The folder for the private folders of scripts. */
  places?: string | undefined
  trusted?: TrustedNetwork | undefined
  ncclEnv?: Record<string, string>
  hasInfiniBand?: boolean
  /** The places of the GPUs by their UUIDs. */
  numa?: Map<string, TrainerInit['numa']>
}

/**
 * Returns the kind of job that trains a model.
 *
 * @param engineNames - the names of the engines in the modules `given.engines`
 * @param allowPlugins - whether the node runs the plug-ins that jobs bring
 */
export function trainingKind(
  { environments, places, trusted, ncclEnv, hasInfiniBand, numa, ...given }: TrainingNode,
  engineNames: string[] = [],
  allowPlugins = false
): JobKind<JobRecord> {
  const python = pythonIn(given.engines)
  // The node's owner may allow requirements at any time.
  const nodeWith = (installing = environments?.forWorker) => ({
    ...given,
    python: python === undefined ? undefined : { python, ...installing, places }
  })
  const checkPolicy = (spec: JobRecord['spec']): void => {
    if (python !== undefined) environmentsFor(spec, { python, ...environments?.forWorker })
    const [plugin] = pluginsOf(spec)
    if (plugin === undefined || allowPlugins) return
    throw new InvalidParametersError(
      `this node does not run plug-ins such as the ${plugin.kind} ${plugin.reference}; start the nodes with --allow-plugins, or train with --embedded`
    )
  }
  return {
    name: 'training',
    records: jobRecord,
    worker: Trainer,
    // An engine exports the model as `model.EXT`, and any companion files as `model.EXT.*`.
    resultFiles: new RegExp(
      [/^model\.\w[\w.-]{0,99}$/, OUTPUT_FILE, SNAPSHOT_FILE, TENSOR_PIECE, TENSOR_INDEX].map(({ source }) => source).join('|')
    ),
    otherFiles:
      /^(environment\.json|model\/\w[\w.-]{0,99}|resume\/((state|part-\d{1,3}-of-\d{1,3})\.safetensors|manifest\.json)|(checkpoints\/\d{1,16}|resume)\/\w[\w.-]{0,150}\.(caffemodel|solverstate))$/,
    secretFiles: [VARIABLES_FILE],
    get features() {
      return [
        ORIGINAL_FEATURE,
        TENSOR_PIECES_FEATURE,
        ...engineNames.map(name => `engine:${name}`),
        ...(allowPlugins ? [PLUGINS_FEATURE] : []),
        ...(trusted === undefined ? [] : [TRUSTED_NETWORK_FEATURE]),
        ...(environments?.features ?? [])
      ]
    },
    requiredFeatures: spec => [
      ...(pluginsOf(spec).length > 0 ? [PLUGINS_FEATURE] : []),
      ...(spec.engine === undefined ? [] : [`engine:${spec.engine}`]),
      ...(spec.scriptArgs === undefined ? [] : [ORIGINAL_FEATURE]),
      ...(spec.requirements === undefined ? [] : [REQUIREMENTS_FEATURE])
    ],
    filesOf(spec) {
      const isBuiltIn = spec.engine === undefined && sourceOf(spec.model) === undefined
      const plugins = pluginsOf(spec).map(({ reference }) => reference)
      return [
        isBuiltIn ? undefined : spec.model,
        spec.weights,
        spec.resume,
        spec.project,
        spec.requirements,
        ...(spec.share ?? []),
        ...plugins
      ]
    },
    dataOf: spec => (!usesOwnData(spec) && namesLocations(spec.data) ? spec.data : undefined),
    sharing: spec => (spec.scriptArgs === undefined ? {} : spec),
    replicaLayout,
    interpret: withVerdicts,
    checkpoints: {
      readStart: async path => resumePointOf(await readManifest(path)),
      failureMessage({ job, spec, plugins }, cause, checkpoint) {
        const flags = `${plugins === undefined ? '' : ' --allow-plugins'}${envFlags(spec)}${resumeFlags(cause, spec)}`
        const command = `mesh fetch ${job} --out runs/${job} && mesh train --resume runs/${job}${flags}`
        return withResumeAdvice(cause, checkpoint, command)
      }
    },
    parseSpec(input) {
      const spec = checkSpec(input)
      checkPolicy(spec)
      // The strategy of a job with plug-ins is checked when they are loaded.
      if (pluginsOf(spec).length === 0) checkStrategy(spec)
      if (spec.engine === undefined || engineNames.includes(spec.engine)) return spec
      if (spec.engine === PYTORCH_ENGINE) {
        if (isKerasFile(spec.model)) throw pythonIsMissing('a Keras model', 'runs on PyTorch')
        throw spec.scriptArgs === undefined ? pythonIsMissing() : pythonIsMissing('a script')
      }
      const loaded = engineNames.length === 0 ? '' : ` (it has ${engineNames.join(', ')})`
      throw new InvalidParametersError(`this node has no engine '${spec.engine}'${loaded}; start the nodes with --engine-module FILE`)
    },
    prepare: (spec, submission) =>
      prepareJob(spec, submission, {
        ...nodeWith(environments?.forSubmission),
        data: given.shared?.forSubmission(spec, submission) ?? given.data
      }),
    check: { isPending: ({ script }) => script?.isUnchecked === true, next: nextFinding, complete: withCheckedScript },
    describe: ({ spec, fingerprint, resumes, model = [], resume = [], environment = [], plugins, requires, script }) => ({
      stage: script?.stage,
      epochSize: fingerprint.count,
      inputs: [...model, ...resume, ...environment, ...(plugins?.files ?? [])],
      initialManifest: resume.find(block => block.name === 'resume/manifest.json'),
      resumes,
      runsScript: loopOf(spec).writesFiles,
      mayDeadlock: isPlugin(spec.strategy) ? `the strategy ${spec.strategy}` : undefined,
      // With `scaleLr`, the learning rate depends on the initial world size.
      generations: (plugins ?? strategyNamed(spec.strategy)).synchronous
        ? { algorithm: spec.strategy, waitForSlowNodes: spec.scaleLr, mayBranch: true, replica: replicaLayout(spec, requires) }
        : undefined
    }),
    ...(python !== undefined && scriptFolders),
    removeWorkingFiles: emptyPlaces,
    launch(record, device, folder) {
      // Another node wrote the record, and may have left the feature out of it.
      checkPolicy(record.spec)
      const provider = device.kind === 'cpu' ? 'cpu' : (device.providers.find(p => p !== 'cpu') ?? 'cpu')
      const resume = record.resume && { state: join(folder, 'resume/state.safetensors'), manifest: join(folder, 'resume/manifest.json') }
      const { shared, ...settings } = nodeWith()
      const argument: Partial<TrainerInit> = {
        ...settings,
        data: shared?.forTrainer(record) ?? given.data,
        provider,
        network: { trustedAddress: trusted?.address, hasInfiniBand },
        gpu: device.kind === 'gpu' ? device.uuid : undefined,
        numa: numa?.get(device.uuid ?? ''),
        resume
      }
      return { argument, env: { ...ncclEnv, ...pinnedTo(device) } }
    }
  }
}
