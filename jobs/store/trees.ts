import { decode, encode } from 'cborg'
import { z } from 'zod'
import { type Logger, pause, rendezvousOwner, systemClock } from '../../common/index.ts'
import type { Mesh } from '../../mesh/index.ts'
import type { Content } from './content.ts'
import type { Holders } from './holders.ts'
import { CONTENT_ID, SOURCE_PROTOCOL } from './protocol.ts'
import { ASK_INTERVAL_MS, FAN_OUT, ReaderTree, SILENCE_MS } from './tree-core.ts'

/** Smaller content does not repay the channels between its readers. */
const MIN_BYTES = 8 * 2 ** 20
const MAX_TREES = 1024

const requestSchema = z.object({ cid: z.string().regex(CONTENT_ID), holders: z.int().positive() })

export interface TreesInit {
  mesh: Mesh
  logger: Logger
  /** Called whenever a node says that it is still fetching some content. */
  onReader(cid: string, peer: string): void
}

/** Lets the readers of large content serve each other. One of its holders, the tracker, tells each of them whom to ask. */
export class Trees {
  readonly #init: TreesInit
  readonly #trees = new Map<string, { tree: ReaderTree; expiry: NodeJS.Timeout }>()

  constructor(init: TreesInit) {
    this.#init = init
  }

  /** Acts as a tracker. Returns a function that ends that. */
  serve(): () => void {
    const { mesh, onReader } = this.#init
    return mesh.handle(SOURCE_PROTOCOL, (request, { from }) => {
      const { cid, holders } = requestSchema.parse(decode(request))
      if (!this.#trees.has(cid)) {
        if (this.#trees.size >= MAX_TREES) return new Uint8Array(0)
        this.#trees.set(cid, { tree: new ReaderTree(holders), expiry: setTimeout(() => this.#trees.delete(cid), SILENCE_MS).unref() })
      }
      const { tree, expiry } = this.#trees.get(cid)!
      expiry.refresh()
      onReader(cid, from)
      return Buffer.from(tree.sourceFor(from, new Set(mesh.alive()), performance.now()) ?? '')
    })
  }

  finished(cid: string, reader: string): void {
    this.#trees.get(cid)?.tree.finish(reader)
  }

  /** Finds the source of a download, and then keeps it up to date until `signal` is aborted. */
  async follow({ cid, bytes }: Content, holders: Holders, signal: AbortSignal): Promise<void> {
    const { mesh, logger } = this.#init
    if (bytes < MIN_BYTES || mesh.isClient) return
    const trackers = new Set(holders.available())
    if (mesh.alive().length <= (FAN_OUT + 1) * trackers.size) return
    const request = encode({ cid, holders: trackers.size })
    const ask = async (): Promise<void> => {
      const live = mesh.alive({ withClients: true }).filter(peer => trackers.has(peer))
      const tracker = rendezvousOwner(cid, live)
      if (tracker === undefined) return
      try {
        const reply = await mesh.request(tracker, SOURCE_PROTOCOL, request, { signal, deadline: SILENCE_MS })
        holders.used.add(tracker)
        holders.prefer(Buffer.from(reply).toString() || undefined)
      } catch (error) {
        trackers.delete(tracker)
        if (!signal.aborted) logger.debug(`${tracker} has named no source for ${cid}: ${(error as Error).message}`)
      }
    }
    const keepAsking = async (): Promise<void> => {
      for (;;) await pause(systemClock, ASK_INTERVAL_MS, signal).then(ask)
    }
    await ask()
    // The pause rejects when the download ends.
    keepAsking().catch(() => {})
  }
}
