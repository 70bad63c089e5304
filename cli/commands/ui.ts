import { dirname, resolve } from 'node:path'
import type { Command } from 'commander'
import { InvalidParametersError, MAX_SLOTS, NotFoundError } from '../../common/index.ts'
import { integer } from '../../common/options/index.ts'
import type { JobStatus } from '../../node/service-types.ts'
import { DEFAULT_HTTP_PORT } from '../../web/client/index.ts'
import type { HttpServer } from '../../web/index.ts'
import type { Context } from '../context.ts'
import { findNode, runningNodes } from '../control/discover.ts'
import { embed } from '../control/embedded.ts'
import { withFailover } from '../control/failover.ts'
import {
  addTlsOptions,
  allowHostOption,
  allowOriginOption,
  announceHttp,
  checkTlsFlags,
  type HttpFlags,
  httpOptions,
  type TlsFlags,
  tlsOptions
} from '../http-options.ts'
import { INTERRUPTED, interruptible } from '../interrupt.ts'
import { nodeCommand, text } from '../options.ts'
import { type PythonFlag, pythonOfNode } from '../python.ts'

const NODE_TIMEOUT_MS = 4000
/** One list of the nodes' jobs serves all run folders for this long. */
const LIST_LIFETIME_MS = 1000

interface UiFlags extends HttpFlags, TlsFlags {
  node?: string
  embedded?: boolean
  trainers?: number
  python?: PythonFlag
  untilStdinCloses?: boolean
}

export function uiCommand(context: Context): Command {
  const command = nodeCommand(
    'ui',
    'serve the dashboard and the HTTP API (docs/reference/http-api.md) for the mesh of a running node, or for run folders'
  )
    .argument('[run...]', 'run folders to show instead of a mesh, or folders that contain them')
    .flag('--port <n>', `the TCP port, or 0 for any (default: ${DEFAULT_HTTP_PORT}, or any if that is taken)`, integer(0, 65_535))
    .flag('--host <address>', 'the address to listen on; use --tls if other machines can reach it (default: 127.0.0.1)', text)
    .addOption(allowHostOption())
    .addOption(allowOriginOption())
  return addTlsOptions(command)
    .option('--embedded', 'start a private node that ends with this command')
    .flag('--trainers <n>', 'the number of devices of the private node (default: all GPUs, or all cores)', integer(1, MAX_SLOTS))
    .flag('--python [path]', 'let the private node run PyTorch models, as with mesh join --python', text)
    .option('--until-stdin-closes', 'exit when standard input closes, so that the server ends with the program that started it')
    .action((runs: string[], flags: UiFlags) => ui(context, runs, flags))
}

async function ui(context: Context, runs: string[], flags: UiFlags): Promise<void> {
  if ([runs.length > 0, flags.embedded, flags.node !== undefined].filter(Boolean).length > 1)
    throw new InvalidParametersError('run folders, --embedded and --node each select what to show: give only one of them')
  if (flags.trainers !== undefined && !flags.embedded) throw new InvalidParametersError('--trainers applies only with --embedded')
  if (flags.python !== undefined && !flags.embedded) throw new InvalidParametersError('--python applies only with --embedded')
  checkTlsFlags(flags)
  const { promise: stopped, resolve: stop } = Promise.withResolvers<void>()
  let isServing = false
  let remote: string | undefined
  const serve = async (server: HttpServer, ...ends: Promise<void>[]) => {
    isServing = true
    announceHttp(context, server, remote)
    await Promise.race([stopped, ...ends]).finally(() => server.close())
  }
  if (flags.untilStdinCloses) process.stdin.once('end', stop).once('error', stop).resume()
  await interruptible(
    context,
    (abort, by) => {
      if (!isServing) return abort()
      if (by !== 'SIGTERM') context.exitCode = INTERRUPTED
      stop()
    },
    async signal => {
      const { serveNode, serveRuns } = await import('../../web/server.ts')
      const optionsWith = (stateDir?: string) => {
        if (flags.tls && flags.tlsCert === undefined && stateDir === undefined)
          throw new InvalidParametersError('--tls keeps its certificate in the folder of a node from mesh join; pass --tls-cert instead')
        return { ...httpOptions(context, flags), tls: tlsOptions(context, flags, stateDir ?? '') }
      }
      const folders = runs.map(run => resolve(context.cwd, run))
      if (folders.length > 0) return await serve(await serveRuns(folders, optionsWith(), jobFinder(context)))
      if (!flags.embedded) {
        const found = await findNode({ base: context.stateBase, node: flags.node, signal })
        if (found?.client.isRemote) {
          remote = found.folder
          return await serve(await serveNode(async () => ({ service: found.client, folder: found.folder }), optionsWith()))
        }
        if (found !== undefined) return await serve(await serveNode(await withFailover(context, found), optionsWith(found.folder)))
        const { mesh } = context
        throw new NotFoundError(`no node runs on this machine; start one with ${mesh} join, or show finished runs with ${mesh} ui runs`)
      }
      const { trainers = 'all' } = flags
      const python = pythonOfNode(context, flags.python)
      const options = optionsWith()
      const { node, control, close } = await embed(context, { trainers, python, signal }, 'other commands will not find this node')
      try {
        await serve(await serveNode(async () => ({ service: node, folder: control && dirname(control.path) }), options), node.closed)
      } finally {
        await close()
      }
    }
  ).finally(() => flags.untilStdinCloses && process.stdin.destroy())
}

/** Returns a function that finds a job on the nodes of this machine. */
function jobFinder({ stateBase }: Context): (job: string) => Promise<JobStatus | undefined> {
  let listing: Promise<JobStatus[]> | undefined
  return async id => {
    listing ??= localJobs(stateBase).finally(() => {
      setTimeout(() => {
        listing = undefined
      }, LIST_LIFETIME_MS).unref()
    })
    return (await listing).find(({ job }) => job === id)
  }
}

async function localJobs(base: string): Promise<JobStatus[]> {
  const signal = AbortSignal.timeout(NODE_TIMEOUT_MS)
  const jobs: JobStatus[] = []
  try {
    for await (const { client } of runningNodes({ base, signal })) jobs.push(...(await client.jobs({ signal }).catch(() => [])))
  } catch {
    // Run folders need no node, so one that does not answer leaves the state that the folder has.
  }
  return jobs
}
