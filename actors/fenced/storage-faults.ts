import type { RuntimeMesh } from '../runtime-types.ts'

type Members = Pick<RuntimeMesh, 'alive' | 'capabilities' | 'hostName'>

/** Names a voter that has not answered. A node that cannot store a write or is catching up does not answer, although it is alive. */
export function describeVoter(mesh: Members, peer: string): string {
  const fault = mesh.alive().includes(peer) ? faultOf(mesh, peer) : undefined
  return fault === undefined ? mesh.hostName(peer) : `${mesh.hostName(peer)} [${fault}]`
}

function faultOf(mesh: Members, peer: string): string | undefined {
  const { storageFault, catchingUp } = mesh.capabilities(peer) ?? {}
  if (storageFault !== undefined) return `cannot write: ${storageFault}`
  return catchingUp === undefined ? undefined : 'catching up, see mesh status'
}

/** Adds their faults to the voters that a message names by peer id. */
export function withStorageFaults(mesh: Members, message: string): string {
  const faulty = mesh.alive().filter(peer => faultOf(mesh, peer) !== undefined)
  return faulty.reduce((text, peer) => text.replaceAll(peer, () => describeVoter(mesh, peer)), message)
}
