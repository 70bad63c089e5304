import { mkdtemp, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { createRng } from '../../../common/index.ts'
import { CounterNode } from './counter-node.ts'

const TIMEOUT_MS = 90_000
/** The interval between faults, in milliseconds. It is shorter if enough increments have succeeded. */
const FAULT = 1500
const CALLERS = 16
const CALLERS_WHILE_CUT = 2

export interface Outcome {
  acknowledged: number
  unknown: number
  refused: number
  count: number
  faults: number
  /** The number of errors that callers received, by name. */
  errors: Map<string, number>
}

/** The errors which guarantee that the call was not executed. */
const certain = new Set(['NoQuorumError', 'UnreachableError', 'NotDeliveredError', 'OverloadedError'])

/** Five node processes that host one counter. */
export class CounterCluster {
  readonly folder: string
  readonly nodes: CounterNode[]

  private constructor(folder: string, size: number) {
    this.folder = folder
    this.nodes = Array.from({ length: size }, (_, i) => new CounterNode(join(folder, `n${i}`)))
  }

  static async start(size = 5): Promise<CounterCluster> {
    const cluster = new CounterCluster(await mkdtemp(join(tmpdir(), 'gradmesh-counter-')), size)
    const [first, ...rest] = cluster.nodes
    await first!.start('')
    const invite = String((await first!.ask('invite')).value)
    await Promise.all(rest.map(node => node.start(invite)))
    await cluster.#untilAllAre('alive')
    return cluster
  }

  /** Waits until every node counts all nodes as live members, or as voters of the counter. */
  async #untilAllAre(what: 'alive' | 'voters'): Promise<void> {
    await this.until(`all nodes to be ${what}`, async () => {
      const counts = await Promise.all(this.nodes.map(n => n.ask(what)))
      return counts.every(count => count.value === this.nodes.length)
    })
  }

  /** @throws Error with each node's last answers and its view, on a timeout */
  async until(what: string, condition: () => boolean | Promise<boolean>): Promise<void> {
    const end = performance.now() + TIMEOUT_MS
    while (!(await condition())) {
      if (performance.now() > end)
        throw new Error(`waited ${TIMEOUT_MS / 1000} s in vain for ${what}; the nodes see ${await this.#views()}`)
      await new Promise(resolve => setTimeout(resolve, 50))
    }
  }

  /** Waits until some node can read the counter, and returns its value. */
  async count(): Promise<number> {
    let value: unknown
    await this.until('the counter to answer', async () => {
      value = (await this.nodes.find(n => n.answers)!.ask('get')).value
      return typeof value === 'number'
    })
    return value as number
  }

  /**
   * Increments the counter until `target` calls are acknowledged, while random nodes are killed, restarted, frozen and disconnected.
   *
   * @param most - the number of nodes that may be unavailable at once
   * @param steps - the number of parts of the target; a fault occurs after each part, or after a timeout
   */
  async torment(
    target: number,
    seed: string | number,
    { most = 2, steps = 40, onProgress }: { most?: number; steps?: number; onProgress?: (outcome: Outcome) => void } = {}
  ): Promise<Outcome> {
    const random = createRng(seed)
    const outcome: Outcome = { acknowledged: 0, unknown: 0, refused: 0, count: 0, faults: 0, errors: new Map() }
    let over = false
    /** Callers wait at this count for the next fault, because a node's restart takes longer than a thousand increments. */
    let ahead = 0
    const caller = async () => {
      while (!over && outcome.acknowledged < target) {
        // A node that is cut off holds each call for seconds. Without a limit, all callers would soon be waiting there.
        const answering = this.nodes.filter(n => n.up || (n.answers && n.pending < CALLERS_WHILE_CUT))
        if (outcome.acknowledged >= ahead) {
          await new Promise(resolve => setTimeout(resolve, 5))
          continue
        }
        const answer = await answering[random.int(answering.length)]!.ask('add')
        if (answer.error === undefined) outcome.acknowledged++
        else {
          outcome.errors.set(answer.error, (outcome.errors.get(answer.error) ?? 0) + 1)
          if (certain.has(answer.error)) outcome.refused++
          else outcome.unknown++
        }
      }
    }
    const faults = async () => {
      try {
        for (let at = 0; outcome.acknowledged < target; at = outcome.acknowledged) {
          ahead = at + (2 * target) / steps
          // The first fault is the first node's death.
          const first = outcome.faults === 0
          const victim = first ? this.nodes[0]! : this.nodes[random.int(this.nodes.length)]!
          if (!victim.up) await victim.back()
          else if (this.nodes.filter(n => !n.up).length < most) {
            outcome.faults++
            const kind = first ? 0 : random.float()
            if (kind < 0.5) await victim.kill()
            else if (kind < 0.75) victim.freeze()
            else await victim.cut()
          }
          onProgress?.(outcome)
          const next = performance.now() + FAULT
          const step = Math.min(target, at + target / steps)
          await this.until('progress', () => outcome.acknowledged >= step || performance.now() > next)
        }
      } finally {
        // Callers also wait for frozen nodes.
        over = true
        for (const node of this.nodes) if (!node.up) await node.back()
      }
    }
    await Promise.all([faults(), ...Array.from({ length: CALLERS }, caller)])
    outcome.count = await this.count()
    return outcome
  }

  /** Takes down three of five nodes, so that every increment must fail with a reason. Returns the names of the errors. */
  async stop(): Promise<string[]> {
    const [a, b, c, ...rest] = this.nodes
    // A restarted owner may have dropped voters that it had not met yet, and two nodes could then be a majority.
    await this.#untilAllAre('voters')
    await a!.cut()
    for (const frozen of [b!, c!]) frozen.freeze()
    const told: string[] = []
    await this.until('the rest to stop and say so', async () => {
      const answers = await Promise.all(rest.map(n => n.ask('add')))
      told.push(...answers.map(answer => answer.error ?? 'none'))
      return answers.every(answer => answer.error === 'NoQuorumError')
    })
    await Promise.all([a!.back(), b!.back(), c!.back()])
    return told
  }

  async close(): Promise<void> {
    await Promise.all(this.nodes.map(n => n.kill()))
    await rm(this.folder, { recursive: true, force: true, maxRetries: 10 })
  }

  async #views(): Promise<string> {
    const views = this.nodes.map(async n => ({ lastAnswers: n.lastAnswers, view: n.answers ? (await n.ask('view')).value : 'none' }))
    return JSON.stringify(await Promise.all(views), undefined, 2)
  }
}
