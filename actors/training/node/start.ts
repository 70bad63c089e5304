import { accessSync, constants, renameSync } from 'node:fs'
import { lstat, mkdtemp, readdir, rm } from 'node:fs/promises'
import { hostname, tmpdir } from 'node:os'
import { basename, join } from 'node:path'
import { type Logger, silentLogger, systemClock } from '../../../common/index.ts'
import type { DataFolders } from '../../../datasets/index.ts'
import {
  allowedFabrics,
  type Device,
  type FirstFree,
  findDevices,
  findFabrics,
  type Mesh,
  makeFolder,
  openFirstFree,
  openState,
  rewritingLogger,
  type State,
  startMesh,
  stateBase,
  usable
} from '../../../mesh/index.ts'
import { nativeReport } from '../../../native/index.ts'
import {
  Actors,
  type ActorType,
  bundleModule,
  type CallTable,
  Deployments,
  type DeployOptions,
  type EventTable,
  gaps,
  Runtime,
  type SpawnOptions
} from '../../runtime/index.ts'
import { workingProviders } from '../engines/probe.ts'
import { supportedFeatures } from '../job/features.ts'
import { RecentDelay } from '../recent-delay.ts'
import type { EmbeddedNode, RunningNode, StartEmbeddedOptions, StartNodeOptions } from '../service-types.ts'
import { holdDeviceNow } from '../trainer/device-hold.ts'
import { type BulkPorts, divide, fewPorts } from '../trainer/network/bulk-ports.ts'
import { NodeAgent } from './agent.ts'
import { embeddedDevices } from './embedded-devices.ts'
import { serveFollow } from './events/follow.ts'
import { Service } from './service.ts'
import { version } from './version.ts'

/** What the folders of embedded meshes begin with, among the state folders of this user's nodes. */
const EMBEDDED = `embedded-mesh-${hostname()}-`
/** A folder younger than this may belong to a mesh that is just starting, ms. */
const YOUNG = 60_000

/**
 * Starts a node in this process: joins or founds a mesh, offers its devices, runs trainers on them.
 *
 * @throws InUseError, AdmissionError, InvalidParametersError, each one line that says what to do
 */
export async function startNode(options: StartNodeOptions = {}): Promise<RunningNode> {
  const place = options.stateDir === undefined ? openFirstFree() : alone(openState(options.stateDir))
  try {
    const { cpus, gpus = cpus === undefined ? undefined : 0 } = options
    const devices = await findDevices({
      ...(gpus === undefined ? {} : { gpus }),
      ...(cpus === undefined ? {} : { cpus }),
      probe: device => workingProviders(device, options.logger),
      ...logged(options)
    })
    return await run(place, devices, options)
  } catch (error) {
    place.state.close()
    throw error
  }
}

/** Starts a mesh of one node on the loopback interface for the life of this process; its state goes with it. */
export async function startEmbedded(options: StartEmbeddedOptions): Promise<EmbeddedNode> {
  const base = embeddedBase()
  removeLeftovers(base).catch(error => options.logger?.debug(`leftovers in ${base} stay: ${error.message}`))
  const stateDir = await mkdtemp(join(base, EMBEDDED))
  const state = openState(stateDir)
  try {
    const probe = (device: Device) => workingProviders(device, options.logger)
    const devices = await embeddedDevices(options, offered => findDevices({ ...offered, probe, ...logged(options) }))
    const node = await run(alone(state), devices, { ...options, listen: ['/ip4/127.0.0.1/tcp/0'], mdns: false, invite: '' })
    // Whoever embeds a mesh has taken what it needs out of the folder by the time it closes it.
    // What cannot be removed now is by the next one.
    const forget = () => rm(stateDir, { recursive: true, force: true }).catch(() => {})
    const forgotten = node.closed.then(forget, forget)
    const close = node.close.bind(node)
    return Object.assign(node, {
      // The process may end right after it.
      async close() {
        await close()
        await forgotten
      },
      keepFiles(job: string) {
        // On the same disk, so that it takes no room.
        const kept = join(base, `files-of-${job}`)
        renameSync(join(stateDir, 'jobs', job), kept)
        return kept
      }
    })
  } catch (error) {
    state.close()
    await rm(stateDir, { recursive: true, force: true })
    throw error
  }
}

/** Not among temporary files, which many systems keep in memory (checkpoints would fill it), unless there is no other place to write to. */
function embeddedBase(): string {
  const base = stateBase()
  try {
    makeFolder(base, 0o700)
    accessSync(base, constants.W_OK)
    return base
  } catch {
    return tmpdir()
  }
}

/** Removes what embedded meshes left behind whose processes were killed: folders that nobody holds. */
async function removeLeftovers(base: string): Promise<void> {
  for (const name of await readdir(base)) {
    const folder = join(base, name)
    // mkdtemp has added six characters. Where several machines share the folder, locks may be each one's own.
    if (name.slice(0, -6) !== EMBEDDED) continue
    try {
      // Who has just made one may not hold it yet.
      const { uid, mtimeMs } = await lstat(folder)
      if (uid !== process.getuid?.() || Date.now() - mtimeMs < YOUNG) continue
      openState(folder).close()
      await rm(folder, { recursive: true, force: true })
    } catch {
      // It is held, or was removed by another that starts now.
    }
  }
}

function alone(state: State): FirstFree {
  return { state, taken: [], foreign: [] }
}

async function run({ state, taken, foreign }: FirstFree, devices: Device[], options: StartNodeOptions): Promise<RunningNode> {
  const logger: Logger = options.logger ?? silentLogger
  const bulkPorts = options.bulkPorts === undefined ? undefined : divide(options.bulkPorts, usable(devices).length)
  const delay = new RecentDelay()
  let training: { runtime: Runtime; agent: NodeAgent; actors: Actors; unserve(): void } | undefined
  const mesh = await startMesh(
    {
      state,
      release: version,
      features: supportedFeatures(),
      devices,
      fabrics: allowedFabrics(await findFabrics(), options.fabrics),
      logger,
      ...(options.listen === undefined ? {} : { listen: options.listen }),
      ...(options.announce === undefined ? {} : { announce: options.announce }),
      ...(options.peers === undefined ? {} : { peers: options.peers }),
      ...(options.invite === undefined ? {} : { invite: options.invite }),
      ...(options.keyFile === undefined ? {} : { keyFile: options.keyFile }),
      ...(options.stateDir === undefined && { neighbour: async () => options.neighbour?.(taken.length > 0) }),
      ...(options.labels === undefined ? {} : { labels: options.labels }),
      ...(options.mdns === undefined ? {} : { mdns: options.mdns }),
      // What this node answers is registered before anybody can ask.
      prepare: mesh => {
        training = prepare(mesh, state, logger, options, bulkPorts)
      }
    },
    options.signal === undefined ? {} : { signal: options.signal }
  )
  const { runtime, agent, actors, unserve } = training!
  delay.reset()

  const closed = Promise.withResolvers<void>()
  // told to whoever waits for it, now or later
  closed.promise.catch(() => {})
  let removal: Error | undefined
  void mesh.removed.then(error => {
    removal = error
    return end(false)
  })
  let ending: Promise<void> | undefined
  const closing = new AbortController()
  const end = (leave: boolean) => {
    ending ??= (async () => {
      await agent.shutDown({ leave })
      closing.abort()
      unserve()
      await agent.close()
      if (leave) await mesh.leave()
      await mesh.stop()
      state.close()
      delay.end()
    })().then(() => (removal === undefined ? closed.resolve() : closed.reject(removal)), closed.reject)
    return ending
  }
  const service = new Service({
    mesh,
    runtime,
    agent,
    actors,
    node: state.name,
    delay,
    closing: closing.signal,
    leave: () => end(true),
    close: () => end(false),
    data: dataFolders(state, options)
  })
  return Object.assign(service, {
    peer: mesh.peer,
    register: (type: ActorType<any>) => runtime.register(type),
    at: <Calls extends CallTable, Events extends EventTable>(type: ActorType<Calls, Events>, key: string, at?: { node?: string }) =>
      runtime.at(type, key, at),
    spawn: <Calls extends CallTable>(type: ActorType<Calls>, key: string, argument?: unknown, how?: SpawnOptions) => {
      runtime.spawn(type, key, argument, how)
      return Object.assign(runtime.at(type, key, { node: mesh.peer }), { end: () => runtime.stop(type, key) })
    },
    lease: (device: string, holder: string) => runtime.ledger.lease(device, holder),
    deploy: async (path: string, how: DeployOptions = {}) => actors.deploy(await bundleModule(path, how), how),
    stateDir: state.directory,
    taken: taken.map(t => basename(t)),
    founded: mesh.source === 'founded',
    warnings: [
      ...foreign.map(
        path => `${path} is of another machine and was passed over; if that one is no more, --state-dir ${path} takes its place`
      ),
      ...mesh.warnings,
      ...slower(),
      ...(bulkPorts === undefined ? [] : fewPorts(bulkPorts, usable(devices).length)),
      ...gaps()
    ],
    closed: closed.promise
  })
}

function logged({ logger }: { logger?: Logger }): { logger?: Logger } {
  return logger === undefined ? {} : { logger }
}

/** What to say where no native layer is: the same numbers come out, later. */
function slower(): string[] {
  const { problem } = nativeReport()
  return problem === undefined ? [] : [`training is slower without the native layer: ${problem}`]
}

function dataFolders(state: State, { dataRoots }: StartNodeOptions): DataFolders {
  return { cache: join(state.directory, 'pictures'), ...(dataRoots && { dataRoots }) }
}

function prepare(mesh: Mesh, state: State, plainLogger: Logger, options: StartNodeOptions, bulkPorts?: BulkPorts) {
  const logger = rewritingLogger(plainLogger, mesh.withHostNames)
  const deployments = new Deployments({ mesh, logger, clock: systemClock, folder: join(state.directory, 'code') })
  const runtime = new Runtime({ mesh, logger, store: state.kv(`actors/${mesh.name}`), hold: holdDeviceNow, deployed: deployments })
  const agent = new NodeAgent({
    mesh,
    runtime,
    logger,
    stateDir: state.directory,
    ...(options.announce === undefined ? {} : { announce: options.announce }),
    ...(bulkPorts === undefined ? {} : { bulkPorts }),
    ...(options.fabrics === undefined ? {} : { fabrics: options.fabrics }),
    data: dataFolders(state, options)
  })
  agent.start()
  deployments.attach(runtime)
  return { runtime, agent, actors: new Actors(mesh, runtime, deployments), unserve: serveFollow(mesh, agent) }
}
