// Declares the boundaries between the modules, which tidy.test.ts enforces.

export interface Module {
  /** The modules that it may import. Every module outside `common` may also import those of `system`. */
  imports: string[]
  /** The files that other modules may import, besides `index.ts` and the light entry points. */
  entries?: string[]
  /** Entry points that load neither libp2p nor ONNX Runtime, so that commands and workers start quickly. */
  light?: string[]
}

/** The modules of the product. A file belongs to the one with the longest prefix of its path. */
export const modules: Record<string, Module> = {
  common: { imports: [], light: ['errors.ts'] },
  'common/text': { imports: [] },
  'common/options': { imports: ['common'] },
  'common/protobuf': { imports: [] },
  'system/disk': { imports: ['native'] },
  'system/ipc': { imports: ['common'] },
  native: { imports: ['common'] },
  models: { imports: ['common'], light: ['onnx/format.ts'] },
  datasets: {
    imports: ['common', 'common/protobuf', 'common/text', 'native'],
    light: ['description.ts', 'formats/archives.ts', 'locations.ts', 'storage/remote/storage.ts', 'storage/shared/index.ts']
  },
  mesh: {
    imports: ['common', 'common/text', 'common/protobuf', 'native'],
    light: ['admission/index.ts', 'admission/releases.ts', 'bulk/index.ts', 'capabilities/nvidia.ts', 'state/index.ts']
  },
  'mesh/simulation': { imports: ['common', 'native', 'mesh'] },
  files: {
    imports: ['common', 'common/options', 'common/text', 'native', 'datasets'],
    entries: ['projects/index.ts', 'sharing/index.ts', 'snapshots/objects.ts'],
    light: ['job-files.ts', 'delivery/run-folders.ts', 'projects/options.ts', 'sharing/paths.ts', 'sharing/advice.ts', 'snapshots/names.ts']
  },
  actors: {
    imports: ['common', 'common/protobuf', 'native', 'mesh'],
    entries: ['testing/index.ts'],
    light: ['client.ts', 'deploy/bundle.ts', 'map/keys.ts', 'program/program.mjs', 'program/user-cache.cjs']
  },
  jobs: {
    imports: ['files', 'common/options', 'common', 'common/text', 'native', 'mesh', 'actors'],
    entries: ['worker-process/index.ts', 'python/index.ts'],
    light: [
      'events/cursor.ts',
      'events/generation-cause.ts',
      'events/group-view.ts',
      'events/idle-nodes.ts',
      'events/step-times.ts',
      'stacks/text.ts',
      'types.ts',
      'version.ts',
      'records.ts',
      'actors.ts',
      'coordinator/parts.ts',
      'ledger/index.ts'
    ]
  },
  training: {
    imports: ['files', 'common/options', 'common', 'common/text', 'native', 'mesh', 'actors', 'jobs', 'models', 'datasets'],
    entries: ['hosting.ts', 'simulation.ts', 'trainer/network/endpoint.ts', 'collectives/native/traffic-watch.ts'],
    light: [
      'spec/index.ts',
      'spec/split.ts',
      'spec/effective-settings.ts',
      'job/speed/remedies.ts',
      'trainer/device-hold.ts',
      'strategies/index.ts',
      'toolkit/api.ts',
      'plugins/index.ts',
      'names/plugins.ts',
      'engines/default-buckets.ts',
      'engines/pytorch/index.ts',
      'names/pytorch.ts'
    ]
  },
  inference: {
    imports: ['files', 'common', 'common/text', 'native', 'mesh', 'actors', 'jobs', 'training', 'models', 'datasets'],
    entries: ['hosting.ts', 'export/index.ts'],
    light: ['client.ts', 'types.ts', 'serving/index.ts']
  },
  'training/torchrun': {
    imports: ['files', 'common/options', 'common', 'common/text', 'mesh', 'actors', 'jobs', 'training'],
    light: ['types.ts', 'results.ts', 'plain.ts', 'score.ts']
  },
  'training/spread': {
    imports: ['files', 'common/options', 'common', 'common/text', 'native', 'mesh', 'actors', 'jobs', 'training'],
    entries: ['link/link.ts'],
    light: ['types.ts']
  },
  node: {
    imports: [
      'files',
      'training/spread',
      'training/torchrun',
      'common',
      'common/text',
      'native',
      'mesh',
      'actors',
      'jobs',
      'training',
      'inference'
    ],
    light: ['service-types.ts']
  },
  experiments: {
    imports: [
      'files',
      'node',
      'common',
      'common/text',
      'native',
      'mesh',
      'mesh/simulation',
      'actors',
      'jobs',
      'training',
      'models',
      'datasets'
    ],
    entries: ['compare/compare.ts', 'simulate/simulate.ts', 'simulate/measured.ts'],
    light: ['job-runner.ts', 'mesh-devices.ts', 'script-arguments.ts', 'score-direction.ts']
  },
  library: {
    imports: [
      'files',
      'common/options',
      'common/protobuf',
      'training/torchrun',
      'experiments',
      'node',
      'common',
      'common/text',
      'native',
      'mesh',
      'jobs',
      'training',
      'inference',
      'models',
      'datasets'
    ],
    entries: ['export.ts'],
    light: ['commands.ts', 'job-view.ts', 'sweep/sweep.ts']
  },
  web: {
    imports: ['library', 'mesh', 'node', 'inference', 'common', 'common/text', 'actors', 'jobs', 'files', 'training'],
    light: ['client/index.ts', 'control-socket.ts', 'server.ts', 'serving/index.ts']
  },
  cli: {
    imports: [
      'files',
      'training/spread',
      'training/torchrun',
      'common/options',
      'node',
      'library',
      'inference',
      'web',
      'common',
      'common/text',
      'experiments',
      'native',
      'mesh',
      'actors',
      'jobs',
      'training',
      'models',
      'datasets'
    ]
  },
  '.': {
    imports: [
      'node',
      'library',
      'inference',
      'web',
      'common',
      'experiments',
      'native',
      'mesh',
      'actors',
      'jobs',
      'training',
      'models',
      'datasets'
    ]
  }
}

/**
 * Imports that bypass a module's entry points, as pairs of the importing and the imported file. This list may only shrink: the test fails
 * on a pair that is no longer needed, and new code imports an entry point. Most pairs remain because the nearest entry point would load
 * more than the importing command or worker needs.
 */
export const exemptions: [from: string, to: string][] = [
  ['inference/caffe-model.ts', 'training/model/caffe-files.ts'],
  ['inference/caffe-model.ts', 'training/model/caffe-mean.ts'],
  ['inference/feeds.ts', 'training/engines/feeds.ts'],
  ['inference/feeds.ts', 'training/model/inputs.ts'],
  ['inference/predictor.ts', 'training/platform/onnx-runtime.ts'],
  ['inference/scores.ts', 'datasets/splits.ts'],
  ['training/spec/options/index.ts', 'jobs/options.ts'],
  ['node/service-types.ts', 'jobs/queue/limits.ts'],
  ['training/strategies/sharded/shard-messages.ts', 'jobs/bytes.ts'],
  ['cli/commands/compare.ts', 'experiments/compare/presets.ts'],
  ['cli/commands/compare.ts', 'experiments/compare/experiment.ts'],
  ['cli/commands/simulate.ts', 'experiments/simulate/communication-profile.ts'],
  ['cli/commands/simulate.ts', 'experiments/simulate/rows.ts'],
  ['cli/commands/simulate.ts', 'experiments/simulate/plot.ts'],
  ['cli/commands/token.ts', 'web/actor-tokens.ts'],
  ['cli/main.ts', 'experiments/compare/mesh/simulation-kind.ts'],
  ['experiments/simulator/index.ts', 'jobs/coordinator/group.ts'],
  ['experiments/simulator/real-workload.ts', 'training/model/inputs.ts'],
  ['library/export.ts', 'datasets/pace.ts'],
  ['library/index.ts', 'inference/model-actor-type.ts'],
  ['library/measure-mesh.ts', 'experiments/release-job.ts'],
  ['library/run-description.ts', 'inference/onnx-model.ts'],
  ['library/session.ts', 'datasets/pace.ts'],
  ['library/sweep/inputs.ts', 'training/plugins/bundle.ts'],
  ['library/tracking/tensorboard.ts', 'native/kernels/checksum.ts'],
  ['library/train.ts', 'datasets/pace.ts'],
  ['web/routes/history.ts', 'inference/results.ts'],
  ['web/serving/routes.ts', 'inference/serving/upload.ts']
]
