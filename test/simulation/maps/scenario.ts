// Maps are ordinary asynchronous code and no protocol core, so this scenario runs whole runtimes in virtual time.
import { setTimeout as sleep } from 'node:timers/promises'
import { actor, type MapCalls, type MapOptions, type MapOutcome } from '../../../actors/index.ts'
import type { Rng } from '../../../common/index.ts'
import { World } from '../../../mesh/simulation/index.ts'
import { Violation } from '../checkers/checker.ts'
import type { AsyncWorld } from '../scenario.ts'
import { Cluster, type ClusterOptions, type Code } from './cluster.ts'
import { inVirtualTime } from './virtual-time.ts'

export const RULES = {
  ends: 'every map ends',
  outcomes: 'each input has one outcome, in order unless the map is unordered',
  values: 'a result is that of its input, from the version with which the map began',
  atMostOnce: 'an input that is not idempotent is executed at most once',
  blame: 'an idempotent map fails exactly its bad inputs',
  fits: 'a process has only the workers that fit into it',
  belongs: 'a nested map takes no further inputs once its turn has been cancelled',
  stops: 'a node stops although a handler never ends'
}

/** The node of the caller, which is never lost. */
const CALLER = 'n0'
/** An input is repeated four times after a loss, so more cuts could rightly fail it. */
const MAX_CUTS = 3
const MAX_DURATION_MS = 600_000
const MAX_STOP_MS = 45_000
/** A nested map has more inputs than it reads ahead. */
const NESTED = { inputs: 12, options: { idempotent: true, concurrency: 2 } }

interface Input {
  name: string
  ms: number
  /** `calls` asks an actor on any node, `nests` runs a map, `flaky` throws in its first execution, and `exits` kills its process. */
  act: 'works' | 'calls' | 'nests' | 'flaky' | 'throws' | 'exits'
}

interface Plan {
  type: 'plain' | 'embed' | 'rank'
  startsAt: number
  inputs: Input[]
  options: MapOptions
  /** The caller leaves its loop after this many outcomes. */
  breaksAfter: number | undefined
}

/** What the handlers record. */
interface Log {
  executions: Map<string, number>
  /** The inputs whose nested maps have gone on after their turns were cancelled. */
  orphans: string[]
}

/** Several maps share the workers and devices of some nodes, through cuts of power and links, killed processes and a deployment. */
export function mapsUnderFaults(options: ClusterOptions = {}): AsyncWorld {
  const name = 'maps-under-faults'
  return {
    name,
    async runAsync(seed, keepTrace) {
      const world = new World({ seed: `${name}/${seed}`, keepTrace })
      const violation = await inVirtualTime(world, () => run(world, options))
      return { scenario: name, seed, hash: world.trace.hash, events: world.events, trace: world.trace.lines, checkers: [], violation }
    }
  }
}

async function run(world: World, options: ClusterOptions): Promise<Violation | undefined> {
  const random = world.random.fork('scenario')
  const names = Array.from({ length: 2 + random.int(3) }, (_, i) => `n${i}`)
  const plans = Array.from({ length: 1 + random.int(3) }, (_, i) => drawPlan(`m${i}`, random))
  const log: Log = { executions: new Map(), orphans: [] }
  const detachedMap = (node: string) => (options.detachesMaps ? cluster.runtime(node).map : undefined)
  const cluster: Cluster = new Cluster(names, codeOf(world, log, detachedMap), world.random.fork('cluster'), options)
  await cluster.start()
  const over = new AbortController()
  const faults = cutNodes(world, cluster, names.slice(1))
  setTimeout(() => (cluster.version = '2'), random.int(5000))
  const perform = async (plan: Plan) => {
    await sleep(plan.startsAt)
    const { version } = cluster
    const outcomes: MapOutcome<unknown>[] = []
    const settings = { ...plan.options, settled: true, signal: over.signal } as const
    for await (const outcome of cluster.runtime(CALLER).map<any, any, true>({ name: plan.type }, 'run', plan.inputs, settings)) {
      const text = outcome.status === 'fulfilled' ? outcome.value : outcome.reason.name
      world.observe(CALLER, 'outcome', { input: plan.inputs[outcome.index]?.name, text })
      if (outcomes.push(outcome) === plan.breaksAfter) break
    }
    check(plan, version, outcomes, log.executions)
  }
  const late = sleep(MAX_DURATION_MS).then(() => Promise.reject(new Error(`a map is still running after ${MAX_DURATION_MS} ms`)))
  try {
    await Promise.race([Promise.all(plans.map(perform)), late])
    await faults
    await stopDuringInput(cluster, names.at(-1)!)
    if (cluster.overfull !== undefined) return new Violation({ name: RULES.fits }, `${cluster.overfull} has too many`)
    return log.orphans.length === 0 ? undefined : new Violation({ name: RULES.belongs }, `the map of ${log.orphans[0]} has gone on`)
  } catch (error) {
    return error instanceof Violation ? error : new Violation({ name: RULES.ends }, String(error))
  } finally {
    over.abort()
    await faults
    await cluster.close()
    // The timer for all deadlines of this process must stop before time becomes real again.
    await sleep(60_000)
  }
}

/** Ends a node while it has a call whose deadline is that of a task. */
async function stopDuringInput(cluster: Cluster, node: string): Promise<void> {
  const call = cluster.runtime(CALLER).at<any>({ name: 'table' }, 'endless', { node }).call('hang', null, { deadline: 86_400_000 })
  const ended = Promise.allSettled([call, sleep(1000).then(() => cluster.runtime(node).close())])
  if ((await Promise.race([ended, sleep(MAX_STOP_MS)])) === undefined)
    throw new Violation({ name: RULES.stops }, `${node} is still running after ${MAX_STOP_MS} ms`)
}

function drawPlan(name: string, random: Rng): Plan {
  const pick = <T>(...choices: T[]) => choices[random.int(choices.length)]!
  const longestMs = pick(10, 500, 3000)
  // Such a deadline leaves no time for other calls, nor for the wait.
  const deadline = pick(undefined, undefined, longestMs + 100)
  const inputs = Array.from({ length: 10 + random.int(50) }, (_, i): Input => {
    const act =
      random.float() < 0.1
        ? pick('flaky', 'throws', 'exits')
        : deadline
          ? 'works'
          : pick('works', 'works', 'works', 'calls', 'calls', 'nests')
    return { name: `${name}/${i}`, ms: 1 + random.int(longestMs), act }
  })
  const repetition = pick<MapOptions>({}, { idempotent: true }, { idempotent: true }, { retries: 1 })
  const options = { ...repetition, deadline, ordered: pick(true, false), concurrency: pick(undefined, undefined, 3, 40) }
  const breaksAfter = pick(undefined, undefined, 1 + random.int(5))
  return { type: pick('plain', 'plain', 'embed', 'rank'), startsAt: random.int(4000), inputs, options, breaksAfter }
}

/** @param detachedMap - returns what a broken handler uses in place of its context's `map` */
function codeOf(world: World, { executions, orphans }: Log, detachedMap: (node: string) => MapCalls | undefined): Code {
  return (node, version, exit) => {
    const Table = actor('table', { calls: { look: () => sleep(20), hang: () => new Promise(() => {}) } })
    const Leaf = actor('leaf', { calls: { run: () => sleep(200, version) } })
    function* leavesOf(input: string, signal: AbortSignal) {
      // The map may have asked for one input before it learns of the end.
      for (let i = 0, late = 0; i < NESTED.inputs; i++) {
        if (signal.aborted && ++late === 2) orphans.push(input)
        yield undefined
      }
    }
    const worker = (name: string, needs = {}) =>
      actor(name, {
        needs,
        calls: {
          async run({ at, key, map, signal }, { name: input, ms, act }: Input) {
            const count = executions.get(input) ?? 0
            executions.set(input, count + 1)
            world.observe(node, 'execute', { input, act, key })
            if (act === 'throws' || (act === 'flaky' && count === 0)) throw new RangeError('as planned')
            await sleep(ms)
            if (act === 'exits') exit(name, key)
            if (act === 'calls') await at(Table, input).call('look')
            const nested = act === 'nests' ? (detachedMap(node) ?? map)(Leaf, 'run', leavesOf(input, signal), NESTED.options) : []
            return `${input} by ${[...new Set([version, ...(await Array.fromAsync(nested))])].join(' and ')}`
          }
        }
      })
    const device = { devices: { kind: 'cpu' } }
    return [Table, Leaf, worker('plain'), worker('embed', device), worker('rank', device)]
  }
}

async function cutNodes(world: World, cluster: Cluster, nodes: string[]): Promise<void> {
  const random = world.random.fork('faults')
  for (let cuts = random.int(MAX_CUTS + 1); cuts > 0; cuts--) {
    await sleep(random.int(4000))
    const [node, what] = [nodes[random.int(nodes.length)]!, random.float() < 0.7 ? 'power' : 'link'] as const
    world.observe('', 'cut', { node, what })
    // A call that a method makes times out after 10 s, which some silences outlast.
    await cluster.cut(node, what, random.int(random.float() < 0.3 ? 15_000 : 2000), random.int(5000))
    world.observe('', 'back', { node })
  }
}

function check(
  { inputs, options, breaksAfter }: Plan,
  version: string,
  outcomes: MapOutcome<unknown>[],
  executions: Map<string, number>
): void {
  const violation = (rule: keyof typeof RULES, message: string) => new Violation({ name: RULES[rule] }, message)
  const indexes = outcomes.map(({ index }) => index)
  const sorted = options.ordered ? indexes : indexes.toSorted((a, b) => a - b)
  const expected = breaksAfter !== undefined && !options.ordered ? [...new Set(sorted)] : [...inputs.keys()].slice(0, breaksAfter)
  if (sorted.join() !== expected.join()) throw violation('outcomes', `the outcomes are those of ${indexes}`)
  const isIdempotent = options.idempotent || options.retries !== undefined
  for (const outcome of outcomes) {
    const { name, act } = inputs[outcome.index]!
    const isBad = act === 'throws' || act === 'exits'
    if (!isIdempotent && executions.get(name)! > 1) throw violation('atMostOnce', `${name} was executed ${executions.get(name)} times`)
    if (outcome.status === 'fulfilled') {
      if (outcome.value !== `${name} by ${version}`) throw violation('values', `${name} of version ${version} has ${outcome.value}`)
      if (isBad) throw violation('blame', `${name} ${act}, but has succeeded`)
    } else if (isIdempotent && !isBad && (act !== 'flaky' || options.retries !== undefined)) {
      throw violation('blame', `${name} ${act}, but has failed with ${outcome.reason}`)
    }
  }
}
