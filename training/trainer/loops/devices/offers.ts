/** What the ranks of a generation tell each other about their devices. */
import type { Bucket } from '../../../engines/device-exchange.ts'
import type { SessionInit } from '../../session/session.ts'
import type { Generation } from '../generations-core.ts'
import { allGather } from '../with-channel.ts'

/** All ranks must send the same number of bytes. */
const VALUE_BYTES = 2048
const WORD_BYTES = 16

/** Returns the buckets of these engines if all have the same. */
export function commonBuckets(all: readonly (Bucket[] | null | undefined)[]): Bucket[] | undefined {
  return all.every(buckets => String(buckets) === String(all[0])) ? (all[0] ?? undefined) : undefined
}

/** Lets all ranks of a generation exchange short values. They must make the same calls. */
export class Offers {
  readonly #init: Pick<SessionInit, 'peers'>
  readonly #generation: Generation

  constructor(init: Pick<SessionInit, 'peers'>, generation: Generation) {
    this.#init = init
    this.#generation = generation
  }

  /** Returns the word of every rank. */
  words(topic: string, own: string): Promise<string[]> {
    return this.#share(topic, own, WORD_BYTES)
  }

  /** Returns the value of every rank. */
  async values<Value extends object>(topic: string, own: Value): Promise<Value[]> {
    return (await this.#share(topic, JSON.stringify(own), VALUE_BYTES)).map(text => JSON.parse(text))
  }

  /** Returns the first of the ranks' problems, if any has one. */
  async firstProblem(topic: string, own: string | undefined): Promise<string | undefined> {
    const all = await this.values(topic, { problem: own?.slice(0, VALUE_BYTES / 8) })
    return all.find(({ problem }) => problem !== undefined)?.problem
  }

  async #share(topic: string, own: string, length: number): Promise<string[]> {
    const bytes = Buffer.alloc(length, ' ')
    bytes.write(own)
    const all = await allGather(this.#init.peers, this.#generation, `sums/devices/${topic}`, bytes)
    return all.map(theirs => theirs.toString().trim())
  }
}
