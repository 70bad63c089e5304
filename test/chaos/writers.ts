// Increments durable counters through every node of a fleet, including the faulty ones, and keeps the history of the calls.
import { writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { setTimeout as sleep } from 'node:timers/promises'
import { fileURLToPath } from 'node:url'
import { bundleModule, RUNTIME_API } from '../../actors/deploy/bundle.ts'
import { type CounterState, checkCounter, isRefused, type Write } from './checks.ts'
import { type Fleet, type FleetNode, TIMEOUT_MS } from './fleet.ts'
import type { Testbed } from './testbed.ts'

/** A counter is stored on three nodes. With several counters, most faults hit an owner or a voter. */
const COUNTERS = ['counter/a', 'counter/b', 'counter/c']
const PAUSE_MS = 400
const DEADLINE_MS = 3000

export class Writers {
  readonly #testbed: Testbed
  readonly #fleet: Fleet
  readonly #history = new Map(COUNTERS.map(counter => [counter, [] as Write[]]))
  #loops: Promise<void>[] = []
  #stopped = false

  constructor(testbed: Testbed, fleet: Fleet) {
    this.#testbed = testbed
    this.#fleet = fleet
  }

  /** Deploys the counters and starts one writer for each node. */
  async start(): Promise<void> {
    const code = await bundleModule(fileURLToPath(new URL('./counter-actor.ts', import.meta.url)))
    await this.#fleet.client.actors.deploy(code, { api: RUNTIME_API })
    for (const counter of COUNTERS) await this.#read(counter)
    this.#loops = this.#fleet.nodes.map(node => this.#write(node))
  }

  /** Returns the writers and counters that have had no acknowledged write since a time. */
  blockedSince(time: number): string[] {
    return [...this.#history].flatMap(([counter, writes]) => {
      const served = new Set(writes.filter(write => write.started > time && write.value !== undefined).map(write => write.writer))
      return this.#fleet.nodes.filter(({ host }) => !served.has(host.name)).map(({ host }) => `${counter} from ${host.name}`)
    })
  }

  /** Stops the writers, and returns the violations in their history. */
  async check(): Promise<string[]> {
    this.#stopped = true
    await Promise.all(this.#loops)
    const violations: string[] = []
    for (const [counter, writes] of this.#history) {
      // The next activation has to read the state from the voters, so this checks what is stored and not what the owner remembers.
      await this.#fleet.client.actors.kill(counter)
      const state = await this.#read(counter)
      writeFileSync(join(this.#testbed.out, `${counter.replace('/', '-')}.json`), JSON.stringify({ state, writes }))
      violations.push(...checkCounter(writes, state).map(violation => `${counter}: ${violation}`))
    }
    const writes = [...this.#history.values()].flat()
    const acknowledged = writes.filter(write => write.value !== undefined).length
    const refused = writes.filter(isRefused).length
    const unknown = writes.length - acknowledged - refused
    this.#testbed.log(`writes: ${acknowledged} acknowledged, ${refused} refused, ${unknown} with an unknown outcome`)
    this.#testbed.record({ writes: { acknowledged, refused, unknown } })
    return violations
  }

  async #read(counter: string): Promise<CounterState> {
    return (await this.#fleet.client.actors.call(counter, 'read', undefined, { deadline: TIMEOUT_MS })) as CounterState
  }

  async #write({ host, client }: FleetNode): Promise<void> {
    for (let id = 0; !this.#stopped; id++) {
      for (const [counter, writes] of this.#history) {
        const call = { writer: host.name, id }
        const started = this.#testbed.now()
        const outcome = await client.actors.call(counter, 'add', call, { deadline: DEADLINE_MS, signal: AbortSignal.timeout(30_000) }).then(
          value => ({ value: value as number }),
          (error: Error) => ({ error: error.name })
        )
        writes.push({ ...call, started, ended: this.#testbed.now(), ...outcome })
        await sleep(PAUSE_MS)
      }
    }
  }
}
