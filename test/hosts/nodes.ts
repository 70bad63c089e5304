// Starts nodes on hosts.
import { join } from 'node:path'
import { ControlClient } from '../../cli/control/client.ts'
import { until } from '../processes/cluster.ts'
import type { Command } from './command.ts'
import type { CommandOptions, Host } from './host.ts'

/** Where a user's first node keeps its state, relative to the home folder. */
const STATE_FOLDER = '.local/state/gradmesh/node'

export interface HostNode {
  host: Host
  peer: string
  client: ControlClient
  /** The running `mesh join`. */
  command: Command
  /** Where the test finds the node's state folder. */
  stateDir: string
}

interface NodeOptions extends CommandOptions {
  /** The member that invites the node. Without one, a new node creates a mesh, and a restarted node returns to its own. */
  invitedBy?: HostNode
  /** The path of another release's launcher. */
  launcher?: string
}

/** Runs `mesh join` on a host, with one CPU slot unless `flags` say otherwise, and waits until the node is ready. */
export async function startNode(host: Host, flags: string[] = [], options: NodeOptions = {}): Promise<HostNode> {
  const { invitedBy, launcher = 'mesh' } = options
  const invite = invitedBy ? ['--invite', await invitedBy.client.invite({ ttl: 600_000 })] : []
  const slots = flags.includes('--gpus') ? [] : ['--cpus', '1']
  // A spare process would take seconds of a core after each job. Other releases ignore the variable.
  const env = { GRADMESH_WARM_START: 'false', GRADMESH_ALLOW_DATA: 'true', ...options.env }
  const command = host.start([launcher, 'join', '--json', ...slots, ...invite, ...flags], { ...options, env })
  const [line] = await command.waitFor(/^\{.*"type":"joined".*\n/m)
  const stateDir = host.path(STATE_FOLDER)
  return { host, peer: JSON.parse(line).peer, client: new ControlClient(join(stateDir, 'control.sock')), command, stateDir }
}

/** Starts a node on each host, and waits until each knows all others. The first one creates the mesh. */
export async function startMesh([first, ...others]: Host[], flags: string[] = [], options: NodeOptions = {}): Promise<HostNode[]> {
  const creator = await startNode(first!, flags, options)
  const nodes = [creator, ...(await Promise.all(others.map(host => startNode(host, flags, { ...options, invitedBy: creator }))))]
  const slotsOf = async ({ client, peer }: HostNode, other = peer): Promise<number | undefined> =>
    (await client.status()).members.find(member => member.peer === other && member.state === 'alive')?.devices.length
  for (const node of nodes) {
    const slots = await slotsOf(node)
    for (const observer of nodes)
      await until(`${observer.host.name} to know ${node.host.name}`, async () => (await slotsOf(observer, node.peer)) === slots)
  }
  return nodes
}
