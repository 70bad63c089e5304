import { InvalidParametersError } from '../common/index.ts'
import type { StartNodeOptions } from './service-types.ts'

/** Returns the options of the node that a client runs. @throws InvalidParametersError if one of them offers something to the mesh */
export async function clientOptions(options: StartNodeOptions): Promise<StartNodeOptions> {
  const offered = (['gpus', 'cpus', 'threads', 'relay', 'labels'] as const).find(name => options[name])
  if (offered !== undefined) throw new InvalidParametersError(`a client runs nothing for the mesh; omit ${offered}, or omit client`)
  const { neighbour, invite = process.env['GRADMESH_INVITE'], stateName = 'client', ...others } = options
  const namesMesh = Boolean(invite || options.keyFile || options.stateDir || options.peers?.length)
  return { ...others, stateName, invite: namesMesh ? invite : await neighbour?.(false), relay: false }
}
