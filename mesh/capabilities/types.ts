/** A GPU or a CPU slot. It can run one trainer, unless it has no execution provider. */
export interface Device {
  /** `gpu:0`, `cpu:1`; unique on its node. */
  id: string
  /** The vendor's id of the device, if it has one. */
  uuid?: string
  kind: 'gpu' | 'cpu'
  name: string
  /** The size of the device's memory, in bytes. */
  memory?: number
  /**
   * The execution providers on which a test session has succeeded: `cpu`, `cuda` or `webgpu`. A GPU without `cuda` has `pytorch` if the
   * node's PyTorch can use it.
   */
  providers: string[]
  /** The number of CPU threads of a worker on this device, unless its job asks for another number. @default 1 */
  threads?: number
}

/** Returns the devices that can run a trainer. */
export function usable(devices: readonly Device[]): Device[] {
  return devices.filter(device => device.providers.length > 0)
}

/** Stands among a GPU's providers for PyTorch's own CUDA or ROCm libraries. */
export const PYTORCH_PROVIDER = 'pytorch'

/** Whether a GPU can run PyTorch, but not ONNX Runtime. */
export function isPytorchOnly({ providers }: Pick<Device, 'providers'>): boolean {
  return providers.length === 1 && providers[0] === PYTORCH_PROVIDER
}

/** A transport for bulk data. */
export interface Fabric {
  kind: 'infiniband' | 'roce' | 'shm' | 'tcp'
  device: string
  linkLayer?: string
  /** The link rate in Gbit/s. */
  rate?: number
}

/** The information that a node publishes about itself. */
export interface Capabilities {
  peer: string
  /** The node's name on its machine. */
  node?: string
  /** The name of the node's machine. */
  hostname?: string
  /** The version of the package that the node runs. */
  release?: string
  /** What the node's software can do, as strings that the mesh does not interpret. */
  features?: string[]
  /** The peer ids of the trainers that the node started most recently, so that other nodes can name a trainer's host. */
  trainers?: string[]
  /** The members through which the node and its trainers can be reached. It is present only if the node is behind NAT. */
  relays?: string[]
  /** Why the node cannot write to its state folder. It is absent while the node can. */
  storageFault?: string
  /** About how many threads compete for each core of the node's machine. It is absent unless they delay the node's answers. */
  load?: number
  /** What the node is doing to bring an old copy of its state folder up to date. It is absent while the node votes. */
  catchingUp?: string
  /** The folder in which the node has kept actor state that the mesh may have lost. It is absent if there is none. */
  setAside?: string
  devices: Device[]
  fabrics: Fabric[]
  labels: Record<string, string>
  /** The ids of the unused devices. This is only a hint, because the node's own lease table grants or refuses a device. */
  free: string[]
  /** The holder of each leased device: an actor's address, or `job ID` for a trainer. */
  held?: Record<string, string>
  /** The actor types that the node's program has registered. Such actors are only placed on nodes that list them. */
  actors?: string[]
}
