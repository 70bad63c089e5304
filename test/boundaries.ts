// Declares the boundaries between the modules, which tidy.test.ts enforces.

export interface Module {
  /** The modules that it may import. Every module outside `common` may also import `disk` and `ipc`. */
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
  disk: { imports: ['native'] },
  ipc: { imports: ['common'] },
  native: { imports: ['common'] },
  models: { imports: ['common'], light: ['onnx/format.ts'] },
  datasets: {
    imports: ['common', 'common/protobuf', 'common/text', 'native'],
    light: ['locations.ts', 'storage/remote/storage.ts', 'storage/shared/index.ts']
  },
  mesh: {
    imports: ['common', 'common/text', 'common/protobuf', 'native'],
    light: ['admission/index.ts', 'bulk/index.ts', 'state/index.ts']
  },
  'mesh/simulation': { imports: ['common', 'native', 'mesh'] },
  files: {
    imports: ['common', 'common/options', 'common/text', 'native', 'datasets'],
    entries: ['projects/index.ts', 'sharing/index.ts', 'snapshots/objects.ts'],
    light: ['job-files.ts', 'projects/options.ts', 'sharing/paths.ts', 'sharing/advice.ts', 'snapshots/names.ts']
  },
  'actors/runtime': {
    imports: ['common', 'common/protobuf', 'native', 'mesh'],
    entries: ['testing/index.ts'],
    light: ['client.ts', 'deploy/bundle.ts', 'program/program.mjs', 'program/user-cache.cjs']
  },
  'actors/jobs': {
    imports: ['files', 'common/options', 'common', 'common/text', 'native', 'mesh', 'actors/runtime'],
    entries: ['worker-process/index.ts'],
    light: [
      'events/cursor.ts',
      'events/generation-cause.ts',
      'stacks/text.ts',
      'types.ts',
      'version.ts',
      'records.ts',
      'actors.ts',
      'coordinator/parts.ts',
      'ledger/index.ts'
    ]
  },
  'actors/training': {
    imports: ['files', 'common/options', 'common', 'common/text', 'native', 'mesh', 'actors/runtime', 'actors/jobs', 'models', 'datasets'],
    entries: ['hosting.ts', 'simulation.ts'],
    light: [
      'service-types.ts',
      'job/split.ts',
      'job/effective-settings.ts',
      'job/speed/remedies.ts',
      'trainer/device-hold.ts',
      'strategies/index.ts',
      'toolkit/api.ts',
      'plugins/index.ts',
      'plugins/references.ts',
      'engines/default-buckets.ts',
      'engines/pytorch/index.ts',
      'engines/pytorch/names.ts'
    ]
  },
  'actors/inference': {
    imports: ['common', 'common/text', 'native', 'mesh', 'actors/runtime', 'actors/jobs', 'actors/training', 'models', 'datasets'],
    entries: ['hosting.ts', 'export/index.ts'],
    light: ['client.ts', 'types.ts', 'serving/index.ts']
  },
  'actors/torchrun': {
    imports: ['files', 'common/options', 'common', 'common/text', 'mesh', 'actors/runtime', 'actors/jobs', 'actors/training'],
    light: ['types.ts', 'results.ts']
  },
  'actors/node': {
    imports: [
      'files',
      'actors/torchrun',
      'common',
      'common/text',
      'native',
      'mesh',
      'actors/runtime',
      'actors/jobs',
      'actors/training',
      'actors/inference'
    ]
  },
  experiments: {
    imports: [
      'files',
      'actors/node',
      'common',
      'common/text',
      'native',
      'mesh',
      'mesh/simulation',
      'actors/runtime',
      'actors/jobs',
      'actors/training',
      'models',
      'datasets'
    ],
    entries: ['compare/compare.ts', 'simulate/simulate.ts', 'simulate/measured.ts'],
    light: ['job-runner.ts', 'mesh-devices.ts', 'script-arguments.ts']
  },
  library: {
    imports: [
      'files',
      'common/options',
      'common/protobuf',
      'experiments',
      'actors/node',
      'common',
      'common/text',
      'native',
      'mesh',
      'actors/jobs',
      'actors/training',
      'actors/inference',
      'models',
      'datasets'
    ],
    entries: ['export.ts'],
    light: ['commands.ts', 'sweep/sweep.ts']
  },
  web: {
    imports: [
      'library',
      'mesh',
      'actors/node',
      'actors/inference',
      'common',
      'common/text',
      'actors/runtime',
      'actors/jobs',
      'files',
      'actors/training'
    ],
    light: ['client/index.ts', 'control-socket.ts', 'server.ts', 'serving/index.ts']
  },
  cli: {
    imports: [
      'files',
      'actors/torchrun',
      'common/options',
      'actors/node',
      'library',
      'actors/inference',
      'web',
      'common',
      'common/text',
      'experiments',
      'native',
      'mesh',
      'actors/runtime',
      'actors/jobs',
      'actors/training',
      'models',
      'datasets'
    ]
  },
  '.': {
    imports: [
      'actors/node',
      'library',
      'actors/inference',
      'web',
      'common',
      'experiments',
      'native',
      'mesh',
      'actors/runtime',
      'actors/jobs',
      'actors/training',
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
  ['actors/inference/caffe-model.ts', 'actors/training/model/caffe-files.ts'],
  ['actors/inference/caffe-model.ts', 'actors/training/model/caffe-mean.ts'],
  ['actors/inference/feeds.ts', 'actors/training/engines/feeds.ts'],
  ['actors/inference/feeds.ts', 'actors/training/model/inputs.ts'],
  ['actors/inference/predictor.ts', 'actors/training/onnx-runtime.ts'],
  ['actors/inference/scores.ts', 'datasets/splits.ts'],
  ['actors/node/start.ts', 'actors/inference/model-actor-type.ts'],
  ['actors/training/job/options/index.ts', 'actors/jobs/options.ts'],
  ['actors/training/service-types.ts', 'actors/jobs/queue/limits.ts'],
  ['actors/training/strategies/sharded/shard-messages.ts', 'actors/jobs/bytes.ts'],
  ['cli/commands/compare.ts', 'experiments/compare/presets.ts'],
  ['cli/commands/compare.ts', 'experiments/compare/experiment.ts'],
  ['cli/commands/simulate.ts', 'experiments/simulate/communication-profile.ts'],
  ['cli/commands/simulate.ts', 'experiments/simulate/rows.ts'],
  ['cli/commands/simulate.ts', 'experiments/simulate/plot.ts'],
  ['cli/commands/token.ts', 'web/actor-tokens.ts'],
  ['cli/main.ts', 'experiments/compare/mesh/simulation-kind.ts'],
  ['experiments/simulator/index.ts', 'actors/jobs/coordinator/group.ts'],
  ['experiments/simulator/real-workload.ts', 'actors/training/model/inputs.ts'],
  ['library/export.ts', 'datasets/pace.ts'],
  ['library/index.ts', 'actors/inference/model-actor-type.ts'],
  ['library/measure-mesh.ts', 'experiments/release-job.ts'],
  ['library/run-description.ts', 'actors/inference/onnx-model.ts'],
  ['library/session.ts', 'datasets/pace.ts'],
  ['library/sweep/inputs.ts', 'actors/training/plugins/bundle.ts'],
  ['library/tracking/tensorboard.ts', 'native/kernels/checksum.ts'],
  ['library/train.ts', 'datasets/pace.ts'],
  ['web/routes/history.ts', 'actors/inference/results.ts'],
  ['web/serving/routes.ts', 'actors/inference/serving/upload.ts']
]
