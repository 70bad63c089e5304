import { readdirSync, rmSync } from 'node:fs'
import { hostname } from 'node:os'
import { join } from 'node:path'
import { hash32 } from '../../common/index.ts'
import { makeFolder } from '../../mesh/state/index.ts'
import type { NodeService, StartEmbeddedOptions } from '../../node/service-types.ts'
import { isDead, socketPath } from '../../web/client/index.ts'
import type { Context, LocalMesh } from '../context.ts'
import { serveDebugger } from '../debugger.ts'
import { nodeLogger } from '../terminal/logger.ts'
import { ControlClient } from './client.ts'
import { type ControlServer, serveControl } from './server.ts'

/**
 * Machines may share a home folder, but each can only tell whether its own processes are dead, so the folder name includes a hash of the
 * hostname. The hash is short because socket paths are limited in length.
 */
const FOLDER_PREFIX = `embedded-${hash32(hostname()).toString(16).padStart(8, '0').slice(0, 4)}-`

/** A node that runs inside a command. */
export interface Embedded {
  node: LocalMesh
  control: ControlServer | undefined
  close(): Promise<void>
}

/**
 * Starts a node inside this command.
 *
 * @param withoutSocket - tells the user what does not work if other commands cannot reach it
 * @param omitted - the node's warnings that do not concern this command
 */
export async function embed(context: Context, options: StartEmbeddedOptions, withoutSocket: string, omitted?: RegExp): Promise<Embedded> {
  const { output, stateBase } = context
  const node = await context.startEmbedded({ ...options, logger: nodeLogger(output, 'warn', omitted) })
  for (const warning of node.warnings) output.warn(warning)
  // The command does not need the socket, which fails if the home folder is read-only or its path is too long.
  const control = await serveEmbedded(stateBase, node).catch(error => void output.warn(`${withoutSocket}: ${error.message}`))
  const withoutDebugger = (error: Error) => void output.warn(`breakpoint() will be skipped: ${error.message}`)
  const closeDebugger = options.python === undefined ? undefined : await serveDebugger(context, node).catch(withoutDebugger)
  return { node, control, close: () => Promise.all([control?.close(), closeDebugger?.()]).then(() => node.close()) }
}

/**
 * Opens a control socket for an embedded node, so that commands such as `mesh status` can find it from another terminal. The node's folder
 * exists only for the socket. Folders that killed processes left behind are removed.
 *
 * @param base - the folder that contains the state folders of this user's nodes
 */
export async function serveEmbedded(base: string, service: NodeService): Promise<ControlServer> {
  makeFolder(base, 0o700)
  const existing = readdirSync(base).filter(name => name.startsWith(FOLDER_PREFIX))
  await Promise.all(existing.map(name => removeDead(join(base, name))))
  const folder = join(base, `${FOLDER_PREFIX}${process.pid}`)
  makeFolder(folder, 0o700)
  const forget = () => rmSync(folder, { recursive: true, force: true })
  try {
    const server = await serveControl({ folder, service, isRarelyUsed: true })
    return { path: server.path, close: () => server.close().finally(forget) }
  } catch (error) {
    forget()
    throw error
  }
}

async function removeDead(folder: string): Promise<void> {
  try {
    await new ControlClient(socketPath(folder)).ping()
  } catch (error) {
    // Keep the folder of a node that is merely slow to respond.
    if (isDead(error)) rmSync(folder, { recursive: true, force: true })
  }
}
