import { UnreachableError } from '../../common/index.ts'
import { EMBEDDED } from '../../web/client/index.ts'
import type { NodeConnector } from '../../web/server.ts'
import type { Context } from '../context.ts'
import { localNode } from '../terminal/hosts.ts'
import { type FoundNode, runningNodes } from './discover.ts'

/** How long a node may take to answer before another one is tried. */
const PING_TIMEOUT_MS = 5000

/**
 * Returns a connector that uses `first` while it answers, and then another local node of the same mesh. The mesh of an embedded node ends
 * with that node, so any node may follow it.
 */
export async function withFailover({ stateBase, output, mesh }: Context, first: FoundNode): Promise<NodeConnector> {
  let current = first
  let meshId = (await first.client.status()).mesh
  let search: Promise<void> | undefined
  const failOver = async (): Promise<void> => {
    for await (const found of runningNodes({ base: stateBase, timeoutMs: PING_TIMEOUT_MS })) {
      // A node that dies at this moment is skipped like any other dead node.
      const status = await found.client.status().catch(() => undefined)
      if (status === undefined || (status.mesh !== meshId && !EMBEDDED.test(current.name))) continue
      if (found.folder !== current.folder)
        output.warn(`${localNode(current.name)} does not answer; continuing through ${localNode(found.name)}`)
      current = found
      meshId = status.mesh
      return
    }
    throw new UnreachableError(
      `${localNode(current.name)} does not answer, and no other node of its mesh runs here; start one with ${mesh} join`
    )
  }
  return async () => {
    try {
      await current.client.ping({ timeout: PING_TIMEOUT_MS })
    } catch {
      search ??= failOver().finally(() => (search = undefined))
      await search
    }
    return { service: current.client, folder: current.folder }
  }
}
