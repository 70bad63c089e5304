import type { JobSpec, MemberStatus } from '../node/service-types.ts'

/** Returns how many devices each live node has for a job with these labels, by peer id. Nodes without any are left out. */
export function devicesFor(members: readonly MemberStatus[], where: JobSpec['where'] = {}): Map<string, number> {
  const counts = members.map(({ peer, state, devices, labels }): [string, number] => {
    const matches = (kind: string) => Object.entries(where).every(([key, value]) => ({ device: kind, ...labels })[key] === value)
    return [peer, state === 'alive' ? devices.filter(device => device.providers.length > 0 && matches(device.kind)).length : 0]
  })
  return new Map(counts.filter(([, devices]) => devices > 0))
}

/** Returns how many devices the whole mesh has for a job with these labels. */
export function deviceCount(members: readonly MemberStatus[], where?: JobSpec['where']): number {
  return [...devicesFor(members, where).values()].reduce((sum, own) => sum + own, 0)
}
