import { existsSync } from 'node:fs'
import { isAbsolute, join, resolve } from 'node:path'
import { InvalidParametersError, NotFoundError, UnreachableError, VersionError } from '../../common/index.ts'
import { isSupportedRelease } from '../../mesh/admission/releases.ts'
import { foldersWithSocket, isDead, SOCKET, socketPath } from '../../web/client/index.ts'
import { localNode } from '../terminal/hosts.ts'
import type { Output } from '../terminal/output.ts'
import { ControlClient } from './client.ts'
import { isUrl, loginFor, readLogins } from './logins.ts'

/** A running node of this user on this machine, or one that is reached by its URL. */
export interface FoundNode {
  /** The base name of its state folder. Like `folder`, it is the URL of a node on another machine. */
  name: string
  folder: string
  client: ControlClient
  /** Its release, if its answer to a ping has named that. */
  version?: string | undefined
}

export interface DiscoverOptions {
  /** The folder that contains the state folders: `$XDG_STATE_HOME/gradmesh`. */
  base: string
  /** The name of a node, the path of its state folder or its URL. By default, the first node that responds is used. */
  node?: string
  /** Unless a node is named, prefer the first node that knows this job. */
  job?: string
  /** Also consider the embedded node of a running `mesh train`, after all others. @default true */
  embedded?: boolean
  /** What the user types to run this command. @default mesh */
  mesh?: string
  /** How long a node on a busy machine may take to respond. @default 15000 */
  timeoutMs?: number
  signal?: AbortSignal
}

/**
 * Finds the node that a command talks to: the named one, or else the first by name that responds, or else that of the latest
 * login. Stale sockets are skipped.
 *
 * @returns undefined if no node is named, none is running, and there is no login
 * @throws NotFoundError if the named node is not running, UnreachableError if a node is running but does not respond, or
 * VersionError if its release is too old for this command
 */
export async function findNode(options: DiscoverOptions): Promise<FoundNode | undefined> {
  const found = await chooseNode(options)
  if (found === undefined) return undefined
  const release = found.version ?? (await found.client.status({ signal: options.signal })).version
  if (isSupportedRelease(release)) return found
  throw new VersionError(`${found.name} runs release ${release}, which is too old for this command; restart it with this release`)
}

async function chooseNode(options: DiscoverOptions): Promise<FoundNode | undefined> {
  const { node, job, signal } = options
  let first: FoundNode | undefined
  for await (const found of runningNodes(options)) {
    if (node !== undefined || job === undefined || (await knowsJob(found.client, job, signal))) return found
    first ??= found
  }
  const login = first === undefined ? readLogins(options.base)[0] : undefined
  return login === undefined ? first : await remote(login.url, options)
}

/** Returns whether a node has a job with this name, OWNER/NAME or id prefix, matching it as the node itself would. */
export async function knowsJob(client: ControlClient, name: string, signal?: AbortSignal): Promise<boolean> {
  const jobs = await client.jobs({ signal }).catch(() => [])
  return jobs.some(({ job, spec, owner }) => job.startsWith(name) || spec.name === name || `${owner}/${spec.name}` === name)
}

/**
 * Yields all nodes that respond, starting with the named one.
 *
 * @throws NotFoundError if the named node is not running
 * @throws UnreachableError at the end if a running node did not respond, because it may be the one that the caller needs
 */
export async function* runningNodes(options: DiscoverOptions): AsyncGenerator<FoundNode, undefined> {
  const { base, node, embedded = true, signal } = options
  if (node !== undefined) yield await named(node, options)
  let firstError: unknown
  for (const name of foldersWithSocket(base, embedded)) {
    try {
      const found = await answering(join(base, name), name, options)
      if (found !== undefined) yield found
    } catch (error) {
      signal?.throwIfAborted()
      firstError ??= error
    }
  }
  if (firstError !== undefined) throw firstError
}

/** Like {@link findNode}. @throws NotFoundError also if no node is running */
export async function requireNode(options: DiscoverOptions): Promise<FoundNode> {
  const found = await findNode(options)
  if (found !== undefined) return found
  const advice = `start one with ${options.mesh ?? 'mesh'} join, or pass --node DIR for a node that was started with --state-dir DIR`
  throw new NotFoundError(`no node runs on this machine; ${advice}`)
}

/** Finds a node to fail over to while following a job. It must know the job, since nodes on one machine may be in different meshes. */
export async function otherNode(
  { stateBase, output }: { stateBase: string; output: Output },
  job: string
): Promise<ControlClient | undefined> {
  try {
    for await (const { name, client } of runningNodes({ base: stateBase, embedded: false })) {
      const known = await client.job(job).catch(() => undefined)
      if (known === undefined) continue
      output.warn(`the node that was followed is gone; following through ${localNode(name)}`)
      return client
    }
  } catch (error) {
    output.warn((error as Error).message)
  }
  return undefined
}

async function named(node: string, options: DiscoverOptions): Promise<FoundNode> {
  if (node === '') throw new InvalidParametersError('--node takes the name of a node or the path of its state folder')
  if (isUrl(node)) return await remote(node, options)
  const { base } = options
  // A bare name is first looked up among this user's nodes, and then as a state folder in the current directory.
  const isPath = isAbsolute(node) || node.includes('/') || (!existsSync(join(base, node)) && existsSync(resolve(node)))
  const folder = isPath ? resolve(node) : join(base, node)
  const name = folder.split(/[\\/]/).at(-1) as string
  const found = await answering(folder, name, options)
  if (found !== undefined) return found
  const known = foldersWithSocket(base, true)
  const others = known.length === 0 ? '' : ` (state folders with a socket: ${known.join(', ')})`
  throw new NotFoundError(`no node called '${node.slice(0, 200)}' runs on this machine${isPath ? '' : others}`)
}

/** @throws UnreachableError, or AdmissionError if the server's certificate or the token is refused */
async function remote(address: string, { base, timeoutMs = 15_000, signal }: DiscoverOptions): Promise<FoundNode> {
  const { url, ...credentials } = loginFor(base, address)
  const client = new ControlClient({ url: new URL(url), ...credentials })
  const { version } = await client.ping({ timeout: timeoutMs, signal })
  return { name: url, folder: url, client, version }
}

/** Pings the node in `folder`. @returns undefined if no process listens there @throws UnreachableError if one does but is unresponsive */
async function answering(folder: string, name: string, options: DiscoverOptions): Promise<FoundNode | undefined> {
  const { timeoutMs = 15_000, signal } = options
  if (!existsSync(join(folder, SOCKET))) return undefined
  const client = new ControlClient(socketPath(folder))
  try {
    const { version } = await client.ping({ timeout: timeoutMs, signal })
    return { name, folder, client, version }
  } catch (error) {
    signal?.throwIfAborted()
    if (isDead(error)) return undefined
    throw new UnreachableError(
      `${localNode(name)} is running but does not answer (${(error as Error).message}); try again, or stop its process`,
      { cause: error }
    )
  }
}
