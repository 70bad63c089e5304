/**
 * @packageDocumentation
 *
 * The capabilities of the nodes in a mesh: their devices, transports and labels. Each node detects its own and publishes them as a signed
 * record, which it refreshes periodically.
 *
 * @example
 * import { findDevices, findFabrics } from './mesh/capabilities/index.ts'
 * const devices = await findDevices({ cpus: 2, probe: async device => (device.kind === 'cpu' ? ['cpu'] : []) })
 * console.log(devices.map(d => `${d.id} ${d.name}`), await findFabrics())
 */
export {
  checkFeatures,
  decodeCapabilities,
  encodeCapabilities,
  MAX_ACTORS,
  MAX_PUBLISHED_TRAINERS,
  MAX_RELAYS,
  MAX_TEXT_LENGTH
} from './codec.ts'
export { type FindDevicesOptions, findDevices } from './devices.ts'
export { findFabrics } from './fabrics.ts'
export { bindToPlace, type NumaPlace, numaNodeOf, numaPlaces } from './numa.ts'
export { findGpus, type GpuQuery, type GpuUse, havePeerAccess, measureGpus, parseNvidiaSmi } from './nvidia.ts'
export { CAPABILITIES, type CapabilityBoard, createCapabilityBoard, nodesOutOfStep } from './publish.ts'
export { threadsOf } from './threads.ts'
export { type Capabilities, type Device, type Fabric, isPytorchOnly, PYTORCH_PROVIDER, usable } from './types.ts'
export { onlyVisible, onlyVisibleByNumber, ROCM_PREFIX } from './visible-gpus.ts'
