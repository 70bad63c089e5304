// Maps are ordinary asynchronous code and no protocol core, so this scenario runs whole runtimes in virtual time.
import { setTimeout as sleep } from 'node:timers/promises'
import { actor, type MapOptions, type MapOutcome } from '../../../actors/index.ts'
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
  blame: 'an idempotent map fails exactly its bad inputs'
}

/** The node of the caller, which is never lost. */
const CALLER = 'n0'
/** An input is repeated four times after a loss, so more cuts could rightly fail it. */
const MAX_CUTS = 3
const MAX_DURATION_MS = 600_000

interface Input {
  name: string
  ms: number
  /** `calls` asks an actor on any node, `flaky` throws in its first execution, and `exits` kills its process. */
  act: 'works' | 'calls' | 'flaky' | 'throws' | 'exits'
}

interface Plan {
  type: 'plain' | 'embed' | 'rank'
  startsAt: number
  inputs: Input[]
  options: MapOptions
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
  const executions = new Map<string, number>()
  const cluster = new Cluster(names, codeOf(world, executions), world.random.fork('cluster'), options)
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
      outcomes.push(outcome)
    }
    check(plan, version, outcomes, executions)
  }
  const late = sleep(MAX_DURATION_MS).then(() => Promise.reject(new Error(`a map is still running after ${MAX_DURATION_MS} ms`)))
  try {
    await Promise.race([Promise.all(plans.map(perform)), late])
    return undefined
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

function drawPlan(name: string, random: Rng): Plan {
  const pick = <T>(...choices: T[]) => choices[random.int(choices.length)]!
  const longestMs = pick(10, 500, 3000)
  const inputs = Array.from({ length: 10 + random.int(50) }, (_, i): Input => {
    const act = random.float() < 0.1 ? pick('flaky', 'throws', 'exits') : pick('works', 'works', 'calls')
    return { name: `${name}/${i}`, ms: 1 + random.int(longestMs), act }
  })
  const repetition = pick<MapOptions>({}, { idempotent: true }, { idempotent: true }, { retries: 1 })
  const options = { ...repetition, ordered: pick(true, false), concurrency: pick(undefined, undefined, 3, 40) }
  return { type: pick('plain', 'plain', 'embed', 'rank'), startsAt: random.int(4000), inputs, options }
}

function codeOf(world: World, executions: Map<string, number>): Code {
  return (node, version, exit) => {
    const Table = actor('table', { calls: { look: () => sleep(20) } })
    const worker = (name: string, needs = {}) =>
      actor(name, {
        needs,
        calls: {
          async run({ at, key }, { name: input, ms, act }: Input) {
            const count = executions.get(input) ?? 0
            executions.set(input, count + 1)
            world.observe(node, 'execute', { input, act, key })
            if (act === 'throws' || (act === 'flaky' && count === 0)) throw new RangeError('as planned')
            await sleep(ms)
            if (act === 'exits') exit(name, key)
            if (act === 'calls') await at(Table, input).call('look')
            return `${input} by ${version}`
          }
        }
      })
    const device = { devices: { kind: 'cpu' } }
    return [Table, worker('plain'), worker('embed', device), worker('rank', device)]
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

function check({ inputs, options }: Plan, version: string, outcomes: MapOutcome<unknown>[], executions: Map<string, number>): void {
  const violation = (rule: keyof typeof RULES, message: string) => new Violation({ name: RULES[rule] }, message)
  const indexes = outcomes.map(({ index }) => index)
  const sorted = options.ordered ? indexes : indexes.toSorted((a, b) => a - b)
  if (sorted.join() !== [...inputs.keys()].join()) throw violation('outcomes', `the outcomes are those of ${indexes}`)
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
