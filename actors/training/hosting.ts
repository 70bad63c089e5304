/** What a node needs to run training jobs. */
export { pinnedTo, workingProviders } from './engines/probe.ts'
export { findRocmGpus } from './engines/pytorch/gpus.ts'
export { checkEngineModules } from './engines/registry.ts'
export { integerInputOptions } from './job/integer-inputs.ts'
export { trainingKind } from './job/kind.ts'
export { SharedData } from './shared-data/shared-data.ts'
export { dividePorts, portWarnings } from './trainer/network/bulk-ports.ts'
export { findTrustedNetwork } from './trusted-network.ts'
