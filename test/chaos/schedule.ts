// The schedules of the chaos runs. They depend only on their arguments, so a seed names the same faults on every machine.
//
// - kill: all processes of a host get SIGKILL, and the node later restarts with its state folder.
// - terminate: the node gets SIGTERM, and one with a new identity replaces it.
// - freeze: all processes of a host get SIGSTOP, and later SIGCONT.
// - partition: two hosts reach each other but not the other three.
// - one-way, mtu: a host loses all packets in one direction, or those of more than 1,400 bytes.
// - full-disk: the file system of the state folder has no free block.
// - clock: the wall clock of a node and its trainers jumps by minutes or hours, and later returns.
// - restore, snapshot: the node restarts with an earlier copy of its folder. After a snapshot, only the other nodes can tell that it is
//   old.
// - renumber: the node restarts at another IP address.
// - streams: a stream or a connection may be aborted, reset or closed just before or after each use.
import { createRng, shuffle } from '../../common/index.ts'

/** Each round has one of these kinds, and sometimes two. */
const MAIN_KINDS = ['kill', 'terminate', 'freeze', 'partition', 'one-way', 'mtu', 'full-disk', 'clock'] as const
/** These kinds join the faults of some round. */
const ADDED_KINDS = ['restore', 'snapshot', 'renumber', 'streams'] as const
export const FAULT_KINDS = [...MAIN_KINDS, ...ADDED_KINDS] as const
export type FaultKind = (typeof FAULT_KINDS)[number]

/** Each round starts up to three faults, and ends them before the next round. The mesh may still be recovering by then. */
export const ROUND_SECONDS = 18
/** Nodes tolerate 10 minutes, so half of these jumps cut a node off and the others do not. */
const CLOCK_JUMPS_MINUTES = [-180, -5, 5, 180]

export interface Fault {
  kind: FaultKind
  /** The start, in seconds since the first round. */
  at: number
  seconds: number
  /** The indexes of the affected hosts. Only a partition has two. */
  hosts: number[]
  direction?: 'incoming' | 'outgoing'
  jumpMinutes?: number
}

/** Returns the faults of each round. Eight rounds contain all kinds unless many of them replace a node. No host has two faults in one round. */
export function faultSchedule(seed: string, rounds: number, hostCount: number): Fault[][] {
  const schedule = mainFaults(seed, rounds, hostCount)
  const rng = createRng(`${seed}/added`)
  // A restored node waits for the other voters of its actors, so none of those may have left for good just before.
  const isSafe = (round: number) => ![round - 1, round].some(i => schedule[i]?.some(fault => fault.kind === 'terminate'))
  // Two nodes that forget their writes at once may have had the only copies of them.
  const hasRestore = (round: number) => schedule[round]!.some(fault => fault.kind === 'restore')
  for (let first = 0; first < rounds; first += MAIN_KINDS.length) {
    const block = shuffle([...schedule.keys()].slice(first, first + MAIN_KINDS.length), rng)
    for (const kind of ADDED_KINDS) {
      const [round] = block
        .filter(i => kind === 'renumber' || kind === 'streams' || (isSafe(i) && !hasRestore(i)))
        .sort((a, b) => schedule[a]!.length - schedule[b]!.length)
      if (round === undefined) continue
      const faults = schedule[round]!
      const free = [...Array(hostCount).keys()].filter(host => !faults.some(fault => fault.hosts.includes(host)))
      // One host stays without a fault, so that the run can observe the job.
      if (free.length < 2) continue
      faults.push({ kind, at: round * ROUND_SECONDS + rng.int(4), seconds: 6 + rng.int(9), hosts: [free[rng.int(free.length)]!] })
      faults.sort((a, b) => a.at - b.at)
    }
  }
  return schedule
}

function mainFaults(seed: string, rounds: number, hostCount: number): Fault[][] {
  const rng = createRng(seed)
  let kinds: FaultKind[] = []
  return Array.from({ length: rounds }, (_, round) => {
    if (kinds.length === 0) kinds = shuffle([...MAIN_KINDS], rng)
    const free = shuffle([...Array(hostCount).keys()], rng)
    const draw = (kind: FaultKind): Fault => ({
      kind,
      at: round * ROUND_SECONDS + rng.int(4),
      seconds: 6 + rng.int(9),
      hosts: free.splice(0, kind === 'partition' ? 2 : 1).sort(),
      ...(kind === 'one-way' && { direction: rng.int(2) === 0 ? 'incoming' : 'outgoing' }),
      ...(kind === 'clock' && { jumpMinutes: CLOCK_JUMPS_MINUTES[rng.int(CLOCK_JUMPS_MINUTES.length)] })
    })
    const first = draw(kinds.pop()!)
    if (rng.int(3) > 0) return [first]
    // Two nodes that leave for good at once may take a majority of an actor's voters with them, which only `mesh recover` repairs.
    const others = MAIN_KINDS.filter(kind => kind !== first.kind)
    return [first, draw(others[rng.int(others.length)]!)].sort((a, b) => a.at - b.at)
  })
}

/** Returns the index of the host for each kill. */
export function killSchedule(seed: string, kills: number, hostCount: number): number[] {
  const rng = createRng(seed)
  return Array.from({ length: kills }, () => rng.int(hostCount))
}

export function describeFault({ kind, seconds, hosts, direction, jumpMinutes }: Fault): string {
  const names = hosts.map(index => `host${index + 1}`).join(' and ')
  const descriptions: Record<FaultKind, string> = {
    kill: `${names} is killed, and restarts after ${seconds} s`,
    terminate: `${names} gets SIGTERM, and a new node replaces it`,
    freeze: `${names} is frozen for ${seconds} s`,
    partition: `${names} are cut off from the others for ${seconds} s`,
    'one-way': `${names} loses all ${direction} packets for ${seconds} s`,
    mtu: `${names} loses packets over 1400 bytes for ${seconds} s`,
    'full-disk': `${names} has a full disk for ${seconds} s`,
    clock: `${names} has a clock that is off by ${jumpMinutes} minutes for ${seconds} s`,
    restore: `${names} is killed after ${seconds} s, and restarts with a copy of its folder from now`,
    snapshot: `${names} is killed after ${seconds} s, and restarts with its files rolled back to now`,
    renumber: `${names} is killed, and restarts at another address after ${seconds} s`,
    streams: `${names} has its streams and connections closed at random moments for ${seconds} s`
  }
  return descriptions[kind]
}
