import { startLibraryNode } from '../library/commands.ts'
import { stateBase } from '../mesh/state/index.ts'
import type { RunningNode, StartNodeOptions } from '../node/service-types.ts'
import { inviteOfLocalNode } from './client/local-nodes.ts'

/**
 * Starts a node in this process. The node joins or creates a mesh, offers its devices, and runs trainers and actors. With `client: true`,
 * the program only uses a running mesh.
 *
 * @throws InUseError, AdmissionError or InvalidParametersError, with a one-line message that says how to fix the problem
 */
export function join(options: StartNodeOptions = {}): Promise<RunningNode> {
  return startLibraryNode(options.client ? { neighbour: () => inviteOfLocalNode(stateBase(), options.signal), ...options } : options)
}
