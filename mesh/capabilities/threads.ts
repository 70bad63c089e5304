import { cpus } from 'node:os'
import { type Capabilities, type Device, usable } from './types.ts'

/**
 * Returns the number of threads for a worker on one of this node's devices. Compute threads spin while they wait for each other, so
 * several nodes that each take all cores of one machine would be far slower than if they divide the cores. Each device therefore gets a
 * proportional share if the nodes on its machine together offer more threads than the machine has cores.
 *
 * @param self - this node's capabilities
 * @param others - the capabilities of the other live members
 * @param machineCores - all cores of the machine, including those that are reserved for other nodes
 */
export function threadsOf(device: Device, self: Capabilities, others: readonly Capabilities[], machineCores = cpus().length): number {
  const { threads = 1 } = device
  const neighbours = others.filter(({ hostname }) => hostname !== undefined && hostname === self.hostname)
  // Some systems do not list their cores.
  if (neighbours.length === 0 || machineCores === 0) return threads
  const offered = [self, ...neighbours].flatMap(node => usable(node.devices)).reduce((sum, each) => sum + (each.threads ?? 1), 0)
  return Math.max(1, Math.min(threads, Math.floor((threads * machineCores) / offered)))
}
