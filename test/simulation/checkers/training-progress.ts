import type { Observation, World } from '../../../mesh/simulation/index.ts'
import { type Checker, Violation } from './checker.ts'

/**
 * The job commits steps once a majority of its last generation's voters and all hosts of its trainers have recovered.
 *
 * This does not cover partial connectivity, which real nodes overcome with relays and evictions that are not simulated: two trainers that
 * reach the coordinator but not each other, or a coordinator that reaches only some nodes, which vouch for it so that it stays a member.
 */
export class TrainingProgress implements Checker {
  readonly name = 'a job goes on once its voters are whole'
  readonly #from: number
  #last = 0
  #generation = 0
  #voters: string[] = []
  #members: string[] = []
  /** The node that each node takes for the coordinator's host. */
  readonly #coordinators = new Map<string, string>()

  /** @param from - a commit after this time, in milliseconds, counts as progress */
  constructor(from: number) {
    this.#from = from
  }

  observe({ kind, node, time, details }: Observation): void {
    if (kind === 'committed') this.#last = time
    if (kind === 'coordinator') this.#coordinators.set(node, details['on'] as string)
    if (kind !== 'generation' || (details['generation'] as number) <= this.#generation) return
    this.#generation = details['generation'] as number
    this.#voters = details['voters'] as string[]
    this.#members = details['members'] as string[]
  }

  waits(world: World, core: readonly string[]): boolean {
    if (this.#voters.filter(v => core.includes(v)).length * 2 <= this.#voters.length) return false
    if (!this.#members.every(trainer => core.some(node => trainer.startsWith(`${node}.`)))) return false
    if (core.some(node => isPartlyConnected(world, this.#coordinators.get(node)!, core))) return false
    return this.#last < this.#from
  }

  end(world: World, core: readonly string[]): void {
    if (this.waits(world, core)) throw new Violation(this, `nothing was committed between ${this.#last.toFixed()} and ${world.now} ms`)
  }
}

/** Whether a running node is cut off from a node of the core, but still hears a running node and is heard by one, which may be another. */
function isPartlyConnected({ nodes, network }: World, name: string, core: readonly string[]): boolean {
  const running = [...nodes.values()].filter(node => node.up && node.frozen === 0).map(node => node.name)
  const heard = running.filter(other => other !== name && network.delivers(other, name))
  const reached = running.filter(other => other !== name && network.delivers(name, other))
  const isCutOff = core.some(node => node !== name && !(heard.includes(node) && reached.includes(node)))
  return running.includes(name) && heard.length > 0 && reached.length > 0 && isCutOff
}
