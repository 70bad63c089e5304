/**
 * Brings Python packages from the nodes that have them to one that installs them.
 *
 * The node asks one peer after another with the call `packWheels` of its actor. The request lists distributions and the asking node's
 * platform. The peer makes a wheel of each that it has installed and that fits there, and answers with their tags and content ids. The
 * wheels then travel through the content store.
 */
import { createHash } from 'node:crypto'
import { existsSync } from 'node:fs'
import { mkdir, readdir, rm, stat, utimes } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import pLimit from 'p-limit'
import { MalformedError, repeat } from '../../common/index.ts'
import { isDiskFull } from '../../system/disk/index.ts'
import { Node } from '../actors.ts'
import type { AgentContext } from '../agent/local-job.ts'
import { nodesSupporting } from '../compatibility.ts'
import { REQUIREMENTS_FEATURE } from '../features.ts'
import { type JobPython, packWheels, takeInventory } from '../python/interpreter.ts'
import {
  chooseWheels,
  type WheelOffer,
  type WheelRequest,
  wheelNameOf,
  wheelOfferSchema,
  wheelRequestSchema
} from '../python/packages-core.ts'
import { contentOf } from '../store/content.ts'
import type { ContentStore } from '../store/content-store.ts'

const MAX_ASKED_NODES = 16
const PARALLEL_TRANSFERS = 4
/** Packing takes time that depends on the packages, so the call ends only when the peer does. This is the longest delay of a timer. */
const PACKING_TIMEOUT_MS = 2 ** 31 - 1
const LIVENESS_INTERVAL_MS = 1000
/** A wheel waits this long for its installation, or for the next node that joins. */
export const WHEEL_AGE_MS = 3_600_000

const shortHash = (text: string): string => createHash('sha256').update(text).digest('hex').slice(0, 16)

export class WheelExchange {
  readonly #node: AgentContext & { store: ContentStore }
  readonly #python: JobPython
  readonly #cache: string
  /** It has a folder for each wheel, because an installer reads the name of the file. */
  readonly #folder: string
  /** Nodes that join together then share one set of wheels. */
  readonly #packing = pLimit(1)
  #transfers = 0

  /** @param cache - the folder of the node's virtual environments */
  constructor(node: AgentContext & { store: ContentStore }, python: JobPython, cache: string) {
    this.#node = node
    this.#python = python
    this.#cache = cache
    this.#folder = join(cache, 'wheels')
  }

  /** Offers those of the requested wheels that this node can make. */
  async pack(input: unknown): Promise<WheelOffer> {
    const { data: request } = wheelRequestSchema.safeParse(input)
    if (request === undefined) throw new MalformedError('the request for wheels is not a valid list of packages')
    const { store, closed } = this.#node
    return await this.#packing(async () => {
      const wheels = []
      for (const found of chooseWheels(request, await takeInventory(this.#python, closed, this.#cache))) {
        const { mtimeMs } = await stat(found.metadata)
        wheels.push({ ...found, path: join(this.#folder, shortHash(`${found.metadata} ${mtimeMs}`), wheelNameOf(found, found.tag)) })
      }
      const missing = wheels.filter(({ path }) => !existsSync(path))
      if (missing.length > 0) await packWheels(this.#python, missing, closed)
      const offer: WheelOffer = []
      for (const { name, tag, path } of wheels) {
        const content = await contentOf(path, closed)
        await Promise.all([store.add(content, path), renew(path)])
        offer.push({ name, tag, ...content })
      }
      return offer
    })
  }

  /**
   * Returns the local paths of the wheels that any node can send, by their names. This node's other environments come first.
   *
   * @param likely - the nodes to ask next, beginning with the one that has submitted the job
   */
  fetch(request: WheelRequest, likely: readonly string[] = []): Promise<Record<string, string>> {
    this.#transfers++
    return this.#fetchFromAny(request, likely).finally(() => this.#transfers--)
  }

  async #fetchFromAny(request: WheelRequest, likely: readonly string[]): Promise<Record<string, string>> {
    const { mesh, logger, closed } = this.#node
    const able = nodesSupporting(mesh, [REQUIREMENTS_FEATURE], { withClients: true })
    const paths = new Map<string, string>()
    // The submitting node sends its packages even without the permission to install any.
    const first = likely.filter((peer, index) => able.includes(peer) || (index === 0 && mesh.alive({ withClients: true }).includes(peer)))
    for (const peer of [...new Set([mesh.peer, ...first, ...able])].slice(0, MAX_ASKED_NODES)) {
      const distributions = request.distributions.filter(({ name }) => !paths.has(name))
      if (distributions.length === 0) break
      try {
        await this.#fetchFrom(peer, { ...request, distributions }, paths)
      } catch (error) {
        if (closed.aborted || isDiskFull(error)) throw error
        logger.warn(`${peer} cannot send wheels: ${(error as Error).message}`)
      }
    }
    return Object.fromEntries(paths)
  }

  /** Deletes the wheels that nobody has asked for in a while. */
  async sweep(): Promise<void> {
    await this.#packing(async () => {
      for (const name of await readdir(this.#folder).catch(() => [])) {
        const folder = join(this.#folder, name)
        if (Date.now() - (await stat(folder)).mtimeMs < WHEEL_AGE_MS || this.#transfers > 0) continue
        this.#node.store.remove(folder)
        await rm(folder, { recursive: true, force: true })
      }
    })
  }

  async #fetchFrom(peer: string, request: WheelRequest, paths: Map<string, string>): Promise<void> {
    const { mesh, store } = this.#node
    const { data: offer } = wheelOfferSchema.safeParse(peer === mesh.peer ? await this.pack(request) : await this.#ask(peer, request))
    if (offer === undefined) throw new MalformedError('its answer is not a valid list of wheels')
    const transfer = async ({ name, tag, ...content }: WheelOffer[number]): Promise<void> => {
      const wanted = request.distributions.find(distribution => distribution.name === name)
      if (wanted === undefined) return
      const path = join(this.#folder, shortHash(content.cid), wheelNameOf(wanted, tag))
      await mkdir(dirname(path), { recursive: true })
      await store.fetch(content, path, { name: `the wheel of ${name}`, holders: () => [peer] })
      await renew(path)
      paths.set(name, path)
    }
    const limit = pLimit(PARALLEL_TRANSFERS)
    for (const result of await Promise.allSettled(offer.map(wheel => limit(transfer, wheel))))
      if (result.status === 'rejected') throw result.reason
  }

  async #ask(peer: string, request: WheelRequest): Promise<unknown> {
    const { mesh, runtime, clock, closed } = this.#node
    const gone = new AbortController()
    const stop = repeat(clock, LIVENESS_INTERVAL_MS, () => void (mesh.alive({ withClients: true }).includes(peer) || gone.abort()))
    const options = { deadline: PACKING_TIMEOUT_MS, signal: AbortSignal.any([closed, gone.signal]) }
    return await runtime.at(Node, peer, { node: peer }).call('packWheels', request, options).finally(stop)
  }
}

function renew(wheel: string): Promise<void> {
  return utimes(dirname(wheel), new Date(), new Date())
}
