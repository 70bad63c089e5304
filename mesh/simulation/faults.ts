/**
 * The faults of a simulation. To add one:
 *
 * 1. Add a variant to `Fault`, and implement it in `applyFault`.
 * 2. Add its frequency to `FaultRates`, and generate it in `drawTransient`. Fork a random generator for it, so that the other faults of
 *    each seed stay the same.
 * 3. If the fault can be permanent, add it to `drawLasting`.
 *
 * If the fault affects one node, give both the fault and its repair a `node` field. `drawFaults` uses that field to repair only the core.
 */
import type { Rng } from '../../common/index.ts'
import type { NetworkSettings } from './network.ts'
import type { World } from './world.ts'

/** A fault, or the repair of one. */
export type Fault =
  /** With `notice`, other nodes see their connections close, as when a process is killed. Without it they do not, as in a power failure. */
  | { type: 'crash'; node: string; notice: boolean }
  | { type: 'restart'; node: string }
  | { type: 'freeze'; node: string }
  | { type: 'thaw'; node: string }
  | { type: 'stall'; node: string; duration: number }
  /** Messages from any of `from` to any of `to` are dropped. The other direction is not affected. */
  | { type: 'cut'; from: string[]; to: string[] }
  /** Messages from any of `from` to any of `to` are held until the link is repaired. */
  | { type: 'clog'; from: string[]; to: string[] }
  /** Ends cuts and clogs. */
  | { type: 'heal' }
  /** Repairs the links among these nodes and makes them reliable. Other links are not affected. */
  | { type: 'repair'; nodes: string[] }
  /** `fill` makes the node's disk reject writes, and `space` reverses that. */
  | { type: 'fill'; node: string }
  | { type: 'space'; node: string }
  | { type: 'network'; settings: Partial<NetworkSettings> }
  /** The node's clock runs at this rate from now on. */
  | { type: 'skew'; node: string; rate: number }

export interface ScheduledFault {
  /** The simulated time, in ms. */
  at: number
  fault: Fault
}

export function applyFault(world: World, fault: Fault): void {
  world.observe('', 'fault', { ...fault })
  switch (fault.type) {
    case 'crash':
      world.crash(fault.node, fault.notice)
      break
    case 'restart':
      world.start(fault.node)
      break
    case 'freeze':
      world.freeze(fault.node)
      break
    case 'thaw':
      world.thaw(fault.node)
      break
    case 'stall':
      world.stall(fault.node, fault.duration)
      break
    case 'cut':
      for (const from of fault.from) for (const to of fault.to) if (from !== to) world.network.cut(from, to)
      break
    case 'clog':
      for (const from of fault.from) for (const to of fault.to) if (from !== to) world.network.clog(from, to)
      break
    case 'heal':
      world.network.heal(world.now)
      break
    case 'repair':
      world.network.repair(fault.nodes, world.now)
      break
    case 'fill':
    case 'space':
      world.node(fault.node).disk.full = fault.type === 'fill'
      break
    case 'network':
      world.network.settings = { ...world.network.settings, ...fault.settings }
      break
    case 'skew': {
      const node = world.node(fault.node)
      // Adjust the offset so that the clock does not jump.
      node.offset = node.clock(world.now) - world.now * fault.rate
      node.rate = fault.rate
      break
    }
  }
}

export function schedule(world: World, faults: ScheduledFault[]): void {
  for (const { at, fault } of faults) world.at(at, () => applyFault(world, fault))
}

/** How often each kind of fault occurs, as the mean time between two faults in ms. A kind that is absent never occurs. */
export interface FaultRates {
  /** A node is killed, and restarted after up to `downFor` ms. */
  crash?: number
  downFor?: number
  /** A node is frozen for up to `freezeFor` ms. */
  freeze?: number
  freezeFor?: number
  /** A node's event loop stalls for between `stallFor[0]` and `stallFor[1]` ms. */
  stall?: number
  stallFor?: [number, number]
  /** Links are cut or clogged for up to `cutFor` ms: between two groups in one or both directions, or to or from one node. */
  cut?: number
  clog?: number
  cutFor?: number
  /** A clock starts to run faster or slower, by up to the fraction `skewBy`. */
  skew?: number
  skewBy?: number
  /** A disk rejects writes for up to `fullFor` ms. */
  full?: number
  fullFor?: number
}

/**
 * Generates random faults between `from` and `until`, with at most `maxDown` nodes down or frozen at a time. At `until`, the nodes in `core`
 * are repaired: they run, their disks have space and the links among them are reliable. The faults of all other nodes are permanent.
 */
export function drawFaults(
  random: Rng,
  nodes: string[],
  rates: FaultRates,
  from: number,
  until: number,
  maxDown: number,
  core: readonly string[] = nodes
): ScheduledFault[] {
  const drawn = drawTransient(random, nodes, rates, from, until, maxDown)
  const lasting = drawn.filter(({ at, fault }) => at < until || !('node' in fault) || core.includes(fault.node))
  lasting.push({ at: until, fault: { type: 'repair', nodes: [...core] } })
  const draw = random.fork('lasting')
  for (const node of nodes.filter(n => !core.includes(n))) lasting.push(...drawLasting(draw, node, nodes, rates, until))
  return lasting.sort((a, b) => a.at - b.at)
}

/** Chooses a permanent fault for a node outside the core: a crash, a freeze, a full disk, a cut in one or both directions, or none. */
function drawLasting(random: Rng, node: string, nodes: string[], rates: FaultRates, at: number): ScheduledFault[] {
  const choices: Fault[][] = [[]]
  if (rates.crash !== undefined) choices.push([{ type: 'crash', node, notice: random.float() < 0.5 }])
  if (rates.freeze !== undefined) choices.push([{ type: 'freeze', node }])
  if (rates.full !== undefined) choices.push([{ type: 'fill', node }])
  if (rates.cut !== undefined) {
    const [out, into]: [Fault, Fault] = [
      { type: 'cut', from: [node], to: nodes },
      { type: 'cut', from: nodes, to: [node] }
    ]
    choices.push([out], [into], [out, into])
  }
  return choices[random.int(choices.length)]!.map(fault => ({ at, fault }))
}

function drawTransient(random: Rng, nodes: string[], rates: FaultRates, from: number, until: number, maxDown: number): ScheduledFault[] {
  const faults: ScheduledFault[] = []
  const downUntil = new Map<string, number>()
  const times = (kind: 'crash' | 'freeze' | 'stall' | 'cut' | 'clog' | 'skew' | 'full', each: (at: number, draw: Rng) => void) => {
    const mean = rates[kind]
    if (mean === undefined) return
    const draw = random.fork(kind)
    const pause = () => -mean * Math.log(1 - draw.float())
    for (let at = from + pause(); at < until; at += pause()) each(at, draw)
  }
  const takeDown = (at: number, draw: Rng, longest: number): { node: string; end: number } | undefined => {
    const node = nodes[draw.int(nodes.length)]!
    const end = Math.min(until, at + longest * draw.float())
    const down = [...downUntil.values()].filter(t => t >= at).length
    if (down >= maxDown || (downUntil.get(node) ?? 0) >= at) return undefined
    downUntil.set(node, end)
    return { node, end }
  }
  const downs: [number, 'crash' | 'freeze', Rng][] = []
  for (const kind of ['crash', 'freeze'] as const) times(kind, (at, draw) => downs.push([at, kind, draw]))
  for (const [at, kind, draw] of downs.sort((a, b) => a[0] - b[0])) {
    const down = takeDown(at, draw, (kind === 'crash' ? rates.downFor : rates.freezeFor) ?? 5000)
    if (down === undefined) continue
    const { node, end } = down
    faults.push({ at, fault: kind === 'crash' ? { type: 'crash', node, notice: draw.float() < 0.5 } : { type: 'freeze', node } })
    faults.push({ at: end, fault: { type: kind === 'crash' ? 'restart' : 'thaw', node } })
  }
  times('stall', (at, draw) => {
    const [min, max] = rates.stallFor ?? [50, 300]
    const duration = Math.min(min + (max - min) * draw.float(), until - at)
    faults.push({ at, fault: { type: 'stall', node: nodes[draw.int(nodes.length)]!, duration } })
  })
  for (const type of ['cut', 'clog'] as const) {
    times(type, (at, draw) => {
      for (const [from, to] of drawShape(draw, nodes)) faults.push({ at, fault: { type, from, to } })
      const end = at + (rates.cutFor ?? 5000) * draw.float()
      if (end < until) faults.push({ at: end, fault: { type: 'heal' } })
    })
  }
  times('skew', (at, draw) => {
    const rate = 1 + (rates.skewBy ?? 0.01) * (2 * draw.float() - 1)
    faults.push({ at, fault: { type: 'skew', node: nodes[draw.int(nodes.length)]!, rate } })
  })
  times('full', (at, draw) => {
    const node = nodes[draw.int(nodes.length)]!
    faults.push({ at, fault: { type: 'fill', node } })
    faults.push({ at: Math.min(until, at + (rates.fullFor ?? 2000) * draw.float()), fault: { type: 'space', node } })
  })
  return faults
}

/** Chooses the affected links: those between two groups in both directions or in one, or the outgoing or incoming links of one node. */
function drawShape(random: Rng, nodes: string[]): [string[], string[]][] {
  const half = nodes.filter(() => random.float() < 0.5)
  const rest = nodes.filter(n => !half.includes(n))
  const one = [nodes[random.int(nodes.length)]!]
  switch (random.int(4)) {
    case 0:
      return [
        [half, rest],
        [rest, half]
      ]
    case 1:
      return [[half, rest]]
    case 2:
      return [[one, nodes]]
    default:
      return [[nodes, one]]
  }
}
