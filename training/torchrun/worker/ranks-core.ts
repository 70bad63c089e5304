/** Turns a generation's members into ranks, and a rank into the environment that torchrun would give it. */
import type { GroupMember } from '../../../jobs/records.ts'
import type { World } from '../placeholders-core.ts'
import type { ScriptRecord } from '../records.ts'
import type { Start } from './calls.ts'

export interface Rank extends GroupMember {
  rank: number
  localRank: number
  nodeRank: number
}

/** Numbers the members node by node, and in the order of their devices. @param home - the node that comes first */
export function ranksOf(members: readonly GroupMember[], home?: string): Rank[] {
  const indexOf = ({ slot }: GroupMember): number => Number(slot.slice(slot.lastIndexOf(':') + 1))
  const sorted = members.toSorted((a, b) => (a.node === b.node ? indexOf(a) - indexOf(b) : a.node < b.node ? -1 : 1))
  sorted.sort((a, b) => Number(b.node === home) - Number(a.node === home))
  return numbered(sorted)
}

/** Numbers members in the order that they have. */
export function numbered(members: readonly GroupMember[]): Rank[] {
  const nodes = [...Map.groupBy(members, member => member.node).values()]
  const placed = nodes.flatMap((own, nodeRank) => own.map((member, localRank) => ({ ...member, localRank, nodeRank })))
  return placed.map((member, rank) => ({ ...member, rank }))
}

/** Returns the number of ranks on each node. */
export function devicesOf(ranks: readonly Rank[]): number[] {
  return Array.from(Map.groupBy(ranks, rank => rank.node).values(), own => own.length)
}

/** Returns a text that is the same for two generations exactly if they have the same members. */
export function membersOf(ranks: readonly Rank[]): string {
  return ranks.map(({ trainer }) => trainer).join()
}

/** Whether the ranks are what the job asked for. A generation may lack some, while a worker restarts or the queue looks for a node. */
export function isComplete(ranks: readonly Rank[], { nnodes, nprocPerNode }: ScriptRecord['spec']): boolean {
  const nodes = [...Map.groupBy(ranks, rank => rank.node).values()]
  const hasAllDevices = nodes.every(own => nprocPerNode === 'auto' || own.length === nprocPerNode)
  return nodes.length >= nnodes.min && nodes.length <= nnodes.max && hasAllDevices
}

export function worldOf(ranks: readonly Rank[], self: Rank, { cluster: [master] }: Start): World {
  const devices = devicesOf(ranks)
  return {
    world_size: ranks.length,
    nnodes: devices.length,
    nproc_per_node: devices[self.nodeRank]!,
    node_rank: self.nodeRank,
    local_rank: self.localRank,
    master_addr: master!.host,
    master_port: master!.port
  }
}

/** Returns the variables by which a script finds its place among the others. */
export function rankEnvironment({ job, spec }: ScriptRecord, world: World, self: Rank, start: Start): Record<string, string> {
  const { cluster, counts } = start
  const workers = cluster.map(({ host, port }) => (host.includes(':') ? `[${host}]:${port}` : `${host}:${port}`))
  const master = { MASTER_ADDR: world.master_addr, MASTER_PORT: world.master_port }
  const ofLauncher = { ...master, NNODES: world.nnodes, NODE_RANK: world.node_rank, NPROC_PER_NODE: world.nproc_per_node }
  // torchrun takes the defaults of its flags from variables with this prefix.
  const ofTorchrun = Object.fromEntries(Object.entries(ofLauncher).map(([name, value]) => [`PET_${name}`, value]))
  const ofRank = {
    ...master,
    RANK: self.rank,
    WORLD_SIZE: world.world_size,
    LOCAL_RANK: self.localRank,
    LOCAL_WORLD_SIZE: world.nproc_per_node,
    GROUP_RANK: self.nodeRank,
    GROUP_WORLD_SIZE: world.nnodes,
    ROLE_NAME: 'default',
    ROLE_RANK: self.rank,
    ROLE_WORLD_SIZE: world.world_size,
    TORCHELASTIC_RUN_ID: job,
    // Rank 0 hosts the store itself.
    TORCHELASTIC_USE_AGENT_STORE: 'False',
    TF_CONFIG: JSON.stringify({ cluster: { worker: workers }, task: { type: 'worker', index: self.rank } })
  }
  const variables = {
    ...(spec.perNode ? { ...ofLauncher, ...ofTorchrun } : ofRank),
    TORCHELASTIC_RESTART_COUNT: counts.restarts,
    TORCHELASTIC_MAX_RESTARTS: spec.maxRestarts
  }
  return Object.fromEntries(Object.entries(variables).map(([name, value]) => [name, String(value)]))
}
