/** A GPU, or a slot of the CPU. It can hold one trainer, unless it has no provider. */
export interface Device {
  /** `gpu:0`, `cpu:1`; unique on its node. */
  id: string
  /** The vendor's own id where there is one. */
  uuid?: string
  kind: 'gpu' | 'cpu'
  name: string
  /** Bytes. */
  memory?: number
  /** Execution providers a session has run on here: `cpu`, `cuda`, `webgpu`. */
  providers: string[]
}

/** Those that a trainer can hold. */
export function usable(devices: readonly Device[]): Device[] {
  return devices.filter(device => device.providers.length > 0)
}

/** One way to move bulk bytes. */
export interface Fabric {
  kind: 'infiniband' | 'roce' | 'shm' | 'tcp'
  device: string
  linkLayer?: string
  /** Gbit/s. */
  rate?: number
}

/** What a node has, as it says itself. */
export interface Capabilities {
  peer: string
  /** The node's name on its machine. */
  node?: string
  /** The name of the node's machine. Release 0.1.0 does not publish it. */
  hostname?: string
  /** The version of the package that the node runs. Release 0.1.0 does not publish it. */
  release?: string
  /** What the node's software can do, as strings that the mesh does not interpret. Release 0.1.0 publishes none. */
  features?: string[]
  /** The peer ids of the trainers that the node started most recently, so that other nodes can name a trainer's host. */
  trainers?: string[]
  devices: Device[]
  fabrics: Fabric[]
  labels: Record<string, string>
  /** Ids of the devices that no trainer holds. A hint: the owner's own ledger admits or refuses. */
  free: string[]
  /** Who holds which device: an actor's address, or `job ID` of a trainer. */
  held?: Record<string, string>
  /** Actors that the node's program has registered: these live only on nodes that name them. */
  actors?: string[]
}
