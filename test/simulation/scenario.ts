import { createRng, type Rng, shuffle } from '../../common/index.ts'
import {
  type Boot,
  type DiskSettings,
  drawFaults,
  type FaultRates,
  type NetworkSettings,
  type ScheduledFault,
  schedule,
  World
} from '../../mesh/simulation/index.ts'
import { type Checker, Violation } from './checkers/checker.ts'

/** Describes a scenario: the nodes' programs, the faults and the invariants. All random choices come from the seed. */
export interface Scenario {
  name: string
  /** The minimum and maximum number of nodes. */
  nodes: [number, number]
  /** The program that a node runs. */
  boot(names: string[]): Boot
  /** The worst link conditions. All values are multiplied by one random fraction. */
  network: Partial<NetworkSettings>
  /** The worst disk conditions, scaled in the same way. */
  disk?: Partial<DiskSettings>
  /** Faults begin at `from` ms. At `until`, those of a random majority end and the rest become permanent. The run ends at `end`. */
  from: number
  until: number
  end: number
  /** A run continues for up to this many ms after `end` while a checker waits for progress. It is for timeouts that few runs meet. */
  overtime?: number
  troubles: FaultRates
  /** The number of nodes that may be down or frozen at once. The default is a minority. */
  maxDown?: (nodes: number) => number
  /** Faults in addition to the random ones. */
  faults?(random: Rng, names: string[]): ScheduledFault[]
  /** The external commands that the nodes receive. @param core - the nodes whose faults end */
  script?(world: World, random: Rng, names: string[], core: string[]): void
  checkers(): Checker[]
}

/** A scenario that has another world than that of nodes. */
export interface OwnWorld {
  name: string
  run(seed: number): Result
}

/** A scenario that runs ordinary asynchronous code. Only one may run at a time. */
export interface AsyncWorld {
  name: string
  runAsync(seed: number, keepTrace?: number): Promise<Result>
}

export interface Result {
  scenario: string
  seed: number
  /** It is equal for two runs of the same seed. */
  hash: string
  events: number
  violation?: Violation
  /** The last lines of the trace. */
  trace: string[]
  checkers: Checker[]
}

export function runScenario(scenario: Scenario | OwnWorld, seed: number, keepTrace = 0): Result {
  if ('run' in scenario) return scenario.run(seed)
  const id = `${scenario.name}/${seed}`
  const random = createRng(id).fork('scenario')
  const network = scaled(scenario.network, random.float())
  const disk = scaled(scenario.disk ?? {}, random.float())
  const world = new World({ seed: id, keepTrace, network, disk })
  const [fewest, most] = scenario.nodes
  const names = Array.from({ length: fewest + random.int(most - fewest + 1) }, (_, i) => `n${i}`)
  const checkers = scenario.checkers()
  world.observers.push(...checkers)
  const boot = scenario.boot(names)
  for (const name of names) world.add(name, boot)
  const down = scenario.maxDown ?? (n => Math.floor((n - 1) / 2))
  const { troubles, from, until } = scenario
  const core = drawCore(random.fork('core'), names)
  schedule(world, drawFaults(random.fork('faults'), names, troubles, from, until, down(names.length), core))
  schedule(world, scenario.faults?.(random.fork('more faults'), names) ?? [])
  const result = { scenario: scenario.name, seed, checkers }
  try {
    for (const name of names) world.start(name)
    scenario.script?.(world, random.fork('script'), names, core)
    world.run(scenario.end)
    const latest = scenario.end + (scenario.overtime ?? 0)
    while (world.now < latest && checkers.some(checker => checker.waits?.(world, core))) world.run(Math.min(latest, world.now + 1000))
    for (const checker of checkers) checker.end?.(world, core)
    return { ...result, hash: world.trace.hash, events: world.events, trace: world.trace.lines }
  } catch (error) {
    if (!(error instanceof Violation)) throw error
    return { ...result, hash: world.trace.hash, events: world.events, trace: world.trace.lines, violation: error }
  }
}

/** Chooses a random majority of the nodes, or all of them. */
function drawCore(random: Rng, names: string[]): string[] {
  const least = Math.floor(names.length / 2) + 1
  const size = least + random.int(names.length - least + 1)
  return shuffle([...names], random)
    .slice(0, size)
    .sort()
}

function scaled<T extends object>(figures: T, share: number): T {
  return Object.fromEntries(Object.entries(figures).map(([name, value]) => [name, (value as number) * share])) as T
}

/** Returns the command that replays one seed with its trace. */
export function replayCommand({ scenario, seed }: Pick<Result, 'scenario' | 'seed'>): string {
  return `npm run simulate -- --scenario ${scenario} --seed ${seed}`
}
