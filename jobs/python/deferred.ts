/**
 * Adds another node's packages to an environment when a job first needs them. python/gradmesh_engine/tools/packages/deferred.py installs
 * them, and finder.py next to it asks for them from inside the job's Python.
 */
import { once } from 'node:events'
import { closeSync, openSync, readdirSync, rmSync } from 'node:fs'
import { readFile } from 'node:fs/promises'
import { createServer, type Server } from 'node:net'
import { hostname } from 'node:os'
import { join } from 'node:path'
import { createInterface } from 'node:readline'
import { z } from 'zod'
import { bytes, counted } from '../../common/text/index.ts'
import type { Log } from '../../files/projects/index.ts'
import { type JobPython, runInstaller } from './interpreter.ts'
import { listSome, packageName, type WheelRequest, wheelRequestSchema } from './packages-core.ts'

/** Returns the local paths of those wheels that another node could send, by the names of their packages. */
export type FetchWheels = (request: WheelRequest) => Promise<Record<string, string>>

/** What has become of the packages in use and their dependencies. */
export interface Outcome {
  /** Why each one that is missing cannot be installed. */
  failed: Record<string, string>
  /** The versions of those that this node has in another one, because of its platform. */
  others: Record<string, string>
}

export interface AdditionOptions {
  fetchWheels?: FetchWheels | undefined
  log?: Log | undefined
  signal?: AbortSignal | undefined
}

type Question =
  { type: 'size'; names: string[]; bytes: number } | { type: 'progress'; done: number; bytes: number } | ({ type: 'wheels' } & WheelRequest)

/** The names of some packages. An optional one is one that a library loads if it is there, so it stays away unless it can work. */
export interface Addition {
  used: string[]
  optional: string[]
}

/**
 * Installs packages with their dependencies, unless the environment in `folder` has them. Several processes may call this at the same time.
 *
 * @param base - the interpreter on which the environment was built
 * @param addition - null stands for that of an interrupted installation
 * @throws InvalidParametersError if the installer breaks down, as on a full disk
 */
export function addPackages(base: JobPython, folder: string, addition: Addition | null, options: AdditionOptions): Promise<Outcome> {
  const { fetchWheels, log, signal } = options
  const answer = async (question: Question): Promise<unknown> => {
    switch (question.type) {
      case 'size': {
        const size = question.bytes > 0 ? ` (${bytes(question.bytes)})` : ''
        const what = `${counted(question.names.length, 'package')}: ${listSome(question.names)}${size}`
        return log?.('info', [`installing ${what}`])
      }
      case 'progress':
        return log?.('info', [`installed ${bytes(question.done)} of ${bytes(question.bytes)}`])
      case 'wheels':
        return (await fetchWheels?.(wheelRequestSchema.parse(question))) ?? {}
    }
  }
  return runInstaller(base, ['deferred.add', folder, JSON.stringify(addition)], { log, signal, answer })
}

/** Whether the environment in a folder has an installation that has not ended. */
export async function isUnfinished(folder: string): Promise<boolean> {
  // Most environments have no such file.
  const state = await readFile(join(folder, 'deferred/state.json'), 'utf8').catch(() => '{}')
  return Boolean(JSON.parse(state).wanted)
}

const importSchema = z.object({ names: z.array(packageName), isUsed: z.boolean() })
type ImportHandler = (request: z.infer<typeof importSchema>) => Promise<void>

/** A node prepares many jobs. It has one server for each environment, which belongs to the latest of them. */
const servers = new Map<string, Server>()

/** Answers the Python processes of an environment for as long as this process lives. `handle` must not reject. */
export async function serveImports(folder: string, handle: ImportHandler): Promise<void> {
  const sockets = join(folder, 'deferred/sockets')
  const host = `-${hostname().slice(0, 40)}`
  const server = createServer(connection => {
    // A process that has ended needs no answer.
    connection.on('error', () => {})
    createInterface({ input: connection })
      .on('error', () => {})
      .once('line', async line => {
        const { data: request } = importSchema.safeParse(parsedOrUndefined(line))
        if (request !== undefined) await handle(request)
        connection.end('\n')
      })
  })
  servers.get(folder)?.close()
  servers.set(folder, server)
  for (const name of readdirSync(sockets).filter(name => name.endsWith(host))) {
    const pid = Number.parseInt(name, 10)
    if (pid === process.pid || !isRunning(pid)) rmSync(join(sockets, name), { force: true })
  }
  // A socket's path has at most 107 bytes. Closing the server removes that path, so the descriptor stays open until then.
  const descriptor = openSync(sockets, 'r')
  server.once('close', () => closeSync(descriptor))
  const path = join(process.platform === 'linux' ? `/proc/self/fd/${descriptor}` : sockets, `${process.pid}${host}`)
  await once(server.listen(path).unref(), 'listening')
}

function parsedOrUndefined(text: string): unknown {
  try {
    return JSON.parse(text)
  } catch {
    return undefined
  }
}

function isRunning(pid: number): boolean {
  try {
    return process.kill(pid, 0)
  } catch {
    return false
  }
}
