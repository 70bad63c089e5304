import { accessSync, constants } from 'node:fs'
import { lstat, mkdtemp, readdir, rm } from 'node:fs/promises'
import { hostname, tmpdir } from 'node:os'
import { basename, join } from 'node:path'
import type { Duplex } from 'node:stream'
import {
  Actors,
  type ActorType,
  bundleModule,
  type CallTable,
  Deployments,
  type DeploymentsInit,
  type DeployOptions,
  type EventTable,
  gaps,
  Runtime,
  type SpawnOptions
} from '../actors/index.ts'
import { InUseError, invariant, type Logger, silentLogger, systemClock } from '../common/index.ts'
import { moveWithPlaces } from '../files/projects/index.ts'
import { inferenceKind, modelActor, servingKind } from '../inference/hosting.ts'
import { type AgentInit, Environments, featuresOf, IDLE_FEATURE, IdleWatch, NodeAgent, recordForWorkers, version } from '../jobs/index.ts'
import { withholdVariables } from '../jobs/python/index.ts'
import { RecentDelay } from '../jobs/worker-process/index.ts'
import { trustedChoices } from '../mesh/bulk/index.ts'
import {
  allowedFabrics,
  CallChannels,
  DamagedStateError,
  type Device,
  type FindDevicesOptions,
  type FirstFree,
  findDevices,
  findFabrics,
  type Mesh,
  makeFolder,
  measureGpus,
  numaPlaces,
  openFirstFree,
  openState,
  rewritingLogger,
  type State,
  startMesh,
  stateBase,
  usable
} from '../mesh/index.ts'
import { nativeReport } from '../native/index.ts'
import { endStartup } from '../system/ipc/index.ts'
import {
  type CheckpointedJob,
  checkEngineModules,
  dividePorts,
  findRocmGpus,
  findTrustedNetwork,
  installCommand,
  type JobRecord,
  logTrustedNetwork,
  ncclEnvironment,
  portWarnings,
  SharedData,
  trainingKind,
  workingProviders
} from '../training/hosting.ts'
import { spreadKind } from '../training/spread/index.ts'
import { scriptKind } from '../training/torchrun/index.ts'
import { holdDeviceNow } from '../training/trainer/device-hold.ts'
import { Access } from './access/access.ts'
import { claimActor } from './actor-jobs/claims.ts'
import { type SpecResolver, trainingActor } from './actor-jobs/training-actor.ts'
import { clientOptions } from './client-options.ts'
import { embeddedDevices } from './embedded-devices.ts'
import { FullGpus, fullGpuPercent, fullGpusLast } from './full-gpus.ts'
import { pythonWorkers } from './python-workers.ts'
import { Service } from './service.ts'
import type { EmbeddedNode, RunningNode, StartEmbeddedOptions, StartNodeOptions } from './service-types.ts'
import { Uploads } from './uploads.ts'

/** The name prefix of the state folders of embedded meshes. They are created next to the state folders of this user's nodes. */
const EMBEDDED_PREFIX = `embedded-mesh-${hostname()}-`
/** A folder younger than this may belong to a mesh that is just starting. */
const MIN_ORPHAN_AGE_MS = 60_000

/** What the library adds to a node. Without it, the node's actors cannot submit jobs. */
interface LibraryParts {
  resolveSpec?: SpecResolver
}

/**
 * Starts a node in this process. The node joins or creates a mesh, offers its devices, and runs trainers on them.
 *
 * @throws InUseError, AdmissionError or InvalidParametersError, with a one-line message that says how to fix the problem
 */
export async function startNode(options: StartNodeOptions & LibraryParts = {}): Promise<RunningNode> {
  if (options.client) options = await clientOptions(options)
  const place = options.stateDir === undefined ? openFirstFree(stateBase(), options.stateName) : alone(openState(options.stateDir))
  try {
    const { cpus, threads, gpus = cpus === undefined ? undefined : 0 } = options
    const devices = options.client ? [] : await findDevices({ gpus, cpus, threads, ...probing(options) })
    return await run(place, devices, options)
  } catch (error) {
    place.state.close()
    throw error
  }
}

/** Starts a mesh of one node on the loopback interface in this process. Unless a program keeps it, its state folder is deleted when it closes. */
export async function startEmbedded(options: StartEmbeddedOptions & LibraryParts): Promise<EmbeddedNode> {
  const base = embeddedBase()
  removeOrphanedFolders(base).catch(error => options.logger?.debug(`cannot remove orphaned state folders in ${base}: ${error.message}`))
  const { state: kept, stateObstacle } = options.isForProgram ? openProgramState(base) : {}
  const state = kept ?? openState(await mkdtemp(join(base, EMBEDDED_PREFIX)))
  const stateDir = state.directory
  const remove = async () => kept === undefined && (await rm(stateDir, { recursive: true, force: true }))
  try {
    const devices = await embeddedDevices(options, offered => findDevices({ ...offered, ...probing(options) }).then(fullGpusLast))
    // Virtual environments and the paths that scripts save outlive this node, except in a folder that other users can write to.
    const cache = base === stateBase() ? base : stateDir
    const node = await run(
      alone(state),
      devices,
      { ...options, listen: ['/ip4/127.0.0.1/tcp/0'], mdns: false, invite: '', isEmbedded: true, stateObstacle },
      cache
    )
    // The caller has copied what it needs out of the folder before it closes the node.
    // If the folder cannot be removed now, a later embedded mesh removes it.
    const forget = () => remove().catch(() => {})
    const forgotten = node.closed.then(forget, forget)
    const close = node.close.bind(node)
    return Object.assign(node, {
      // The process may exit right after this call, so it also waits until the folder is removed.
      async close() {
        await close()
        await forgotten
      },
      keepFiles(job: string) {
        // The target is on the same disk, so the move needs no extra space.
        const kept = join(base, `files-of-${job}`)
        moveWithPlaces(join(stateDir, 'jobs', job), kept)
        return kept
      }
    })
  } catch (error) {
    state.close()
    await remove()
    throw error
  }
}

/** Opens the folder that the private nodes of this machine's Python programs use in turn, or says why actors cannot keep their state. */
function openProgramState(base: string): { state?: State; stateObstacle?: string } {
  if (base !== stateBase()) return { stateObstacle: `${stateBase()} cannot be written; set XDG_STATE_HOME to another folder` }
  const folder = join(base, 'programs', hostname())
  try {
    return { state: openState(folder) }
  } catch (error) {
    if (!(error instanceof InUseError)) throw error
    return { stateObstacle: `another program's private node holds ${folder}; end that program, or let both use mesh join --python` }
  }
}

/** Returns the settings with which a node tries its devices: with ONNX Runtime, and with its PyTorch if it has one. */
function probing({ python, logger }: Pick<StartNodeOptions, 'python' | 'logger'>): FindDevicesOptions {
  const probe = (device: Device) => workingProviders(device, logger, python)
  if (python !== undefined) return { probe, logger, findOthers: () => findRocmGpus(python) }
  return { probe, logger, remedy: 'add --python to train with PyTorch, or for ONNX models install the CUDA provider as mesh doctor shows' }
}

/**
 * Returns the folder in which embedded meshes store their state. The temporary folder is only a fallback, because many systems keep it in
 * memory and checkpoints would fill it.
 */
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

/** Removes the state folders of embedded meshes whose processes were killed. No process holds the lock of such a folder. */
async function removeOrphanedFolders(base: string): Promise<void> {
  for (const name of await readdir(base)) {
    const folder = join(base, name)
    // mkdtemp appends six characters. Folders of other hosts are skipped, because locks on a shared file system may be local to a host.
    if (name.slice(0, -6) !== EMBEDDED_PREFIX) continue
    try {
      // A process that has just created a folder may not have locked it yet.
      const { uid, mtimeMs } = await lstat(folder)
      if (uid !== process.getuid?.() || Date.now() - mtimeMs < MIN_ORPHAN_AGE_MS) continue
      checkUnlocked(folder)
      await rm(folder, { recursive: true, force: true })
    } catch {
      // The folder is locked, or another mesh that is starting has removed it.
    }
  }
}

/** @throws InUseError if a process holds the state folder */
function checkUnlocked(folder: string): void {
  try {
    openState(folder).close()
  } catch (error) {
    // A process that was killed while it removed its folder leaves one without a database.
    if (!(error instanceof DamagedStateError)) throw error
  }
}

function alone(state: State): FirstFree {
  return { state, taken: [], foreign: [] }
}

/** @param cache - the folder in which the node keeps its virtual environments and the private folders of scripts */
async function run(
  { state, taken, foreign }: FirstFree,
  devices: Device[],
  options: StartNodeOptions & LibraryParts & { isEmbedded?: boolean; isForProgram?: boolean; stateObstacle?: string | undefined },
  cache = state.directory
): Promise<RunningNode> {
  const logger: Logger = options.logger ?? silentLogger
  if (!options.isEmbedded && !options.client) withholdVariables(options.passEnv)
  const percent = fullGpuPercent()
  const bulkPorts = options.bulkPorts === undefined ? undefined : dividePorts(options.bulkPorts, usable(devices).length)
  const needs = options.isEmbedded && !options.isForProgram ? 'framework' : 'nothing'
  const engines = await checkEngineModules(options.engines ?? [], options.python, needs)
  const python = engines.actorPython
  const environments = new Environments(python, join(cache, 'environments'), options.allowRequirements)
  const workers =
    python === undefined ? undefined : await pythonWorkers({ python, devices, environments, folder: join(state.directory, 'python') })
  const places = join(cache, 'projects')
  const delay = new RecentDelay()
  const data = { cache: join(state.directory, 'pictures'), dataRoots: options.dataRoots, cacheSize: options.cacheSize }
  const shared = new SharedData(data)
  const trusted = options.trustedNetwork === undefined ? undefined : findTrustedNetwork(options.trustedNetwork)
  const found = await findFabrics()
  const choices = options.fabrics ?? (trusted && trustedChoices(found))
  const fabrics = allowedFabrics(found, choices)
  if (trusted !== undefined) logTrustedNetwork(trusted, fabrics, logger)
  const ncclEnv = await ncclEnvironment(usable(devices), trusted)
  const hasInfiniBand = fabrics.some(({ kind }) => kind === 'infiniband')
  const hardware = { trusted, ncclEnv, hasInfiniBand, numa: await numaPlaces(usable(devices)) }
  const kinds = [
    trainingKind(
      { data, shared, engines: engines.urls, environments, places, bulkPorts, fabrics: choices, ...hardware },
      engines.names,
      options.allowPlugins
    ),
    inferenceKind(shared, engines.python, environments),
    servingKind(engines.python, environments),
    scriptKind(devices, engines.scriptPython, environments, places, hardware.numa),
    spreadKind(engines.python, environments, { bulkPorts, fabrics: choices }),
    ...(options.kinds ?? [])
  ]
  const { listen, announce, peers, invite, keyFile, labels, mdns, signal } = options
  const { leaveAfterIdle } = options
  const leaving = leaveAfterIdle === undefined ? [] : [IDLE_FEATURE]
  const service = Promise.withResolvers<RunningNode>()
  let prepared: ReturnType<typeof prepare> | undefined
  const mesh = await startMesh(
    {
      state,
      isClient: options.client,
      release: version,
      features: [...featuresOf(kinds), ...leaving, ...(workers === undefined ? [] : [workers.feature])],
      devices,
      fabrics,
      logger,
      listen,
      announce,
      relay: options.relay,
      behindNat: options.behindNat,
      peers,
      invite,
      keyFile,
      trustState: options.trustState,
      labels,
      mdns,
      ...(options.stateDir === undefined && { neighbour: async () => options.neighbour?.(taken.length > 0) }),
      // The actors and protocols must be registered before the node accepts connections.
      prepare: mesh => {
        const { dataRoots, isEmbedded } = options
        // An embedded node ends with its job.
        const warmStart = !isEmbedded && options.warmStart !== false
        // Members can already run any code on a node with Python or plug-ins, and an embedded node has no other members.
        const allowsGrants = Boolean(options.allowGrants || options.python || options.allowPlugins || isEmbedded)
        const allowsData = allowsGrants || Boolean(options.allowData)
        const settings = { kinds, environments, announce, filePorts: bulkPorts?.files, dataRoots, allowsData, isEmbedded, warmStart }
        const hosting = { fabrics: choices, allowsGrants, launchPython: workers?.launch, stateObstacle: options.stateObstacle }
        prepared = prepare(mesh, state, logger, settings, hosting)
        shared.start(prepared.agent.components)
        registerPublicActors(prepared, service.promise, shared, options)
      }
    },
    { signal }
  ).catch(async error => {
    await prepared?.agent.close()
    throw error
  })
  invariant(prepared !== undefined, 'startMesh has called prepare')
  const { runtime, agent, actors, access, deployments } = prepared
  const fullGpus = new FullGpus({ devices, percent, leases: runtime.leases, measure: measureGpus, logger })
  await fullGpus.check()
  const stopChecks = fullGpus.watch(systemClock)
  endStartup()
  delay.reset()

  const closed = Promise.withResolvers<void>()
  // Callers that await `closed` receive the error. This handler only prevents an unhandled rejection if none does.
  closed.promise.catch(() => {})
  let removal: Error | undefined
  void mesh.removed.then(error => {
    removal = error
    return end(false)
  })
  let ending: Promise<void> | undefined
  const end = (leave: boolean) => {
    ending ??= (async () => {
      stopChecks()
      if (!leave && !mesh.isClient && removal === undefined) mesh.announceStop()
      await agent.shutDown({ leave, handOver: options.handOver || leaveAfterIdle !== undefined })
      await agent.close()
      await agent.components.workers.spares.close()
      if (leave) await mesh.leave()
      await mesh.stop()
      state.close()
      delay.end()
    })().then(() => (removal === undefined ? closed.resolve() : closed.reject(removal)), closed.reject)
    return ending
  }
  if (leaveAfterIdle !== undefined) {
    new IdleWatch(agent.components, leaveAfterIdle).untilFreeToLeave().then(
      () => end(true),
      error => ending ?? logger.error(`this node cannot tell whether it is idle, so it stays: ${error.message}`)
    )
  }
  const uploads = new Uploads(agent.components, { maxBytes: options.maxUpload, allowsLinks: options.python !== undefined })
  const node = new Service({ ...agent.components, actors, access, uploads, deployments, node: state.name, delay, bulkPorts })
  const running: RunningNode = Object.assign(node, {
    leave: () => end(true),
    close: () => end(false),
    hasRetiredKey: () => mesh.hasRetiredKey(),
    isDraining: () => ending !== undefined,
    storageFault: () => mesh.capabilities(mesh.peer)?.storageFault,
    servePython: (socket: Duplex) => deployments.python.serve(socket),
    peer: mesh.peer,
    register: (type: ActorType<any>) => runtime.register(type),
    at: <Calls extends CallTable, Events extends EventTable>(type: ActorType<Calls, Events>, key: string, at?: { node?: string }) =>
      runtime.at(type, key, at),
    map: runtime.map,
    tasks: runtime.tasks,
    spawn: <Calls extends CallTable>(type: ActorType<Calls>, key: string, argument?: unknown, how?: SpawnOptions) => {
      runtime.spawn(type, key, argument, how)
      return Object.assign(runtime.at(type, key, { node: mesh.peer }), { end: () => runtime.stop(type, key) })
    },
    peers: async (type: { name: string }) => runtime.peers(type),
    lease: (device: string, holder: string) => runtime.leases.lease(device, holder),
    deploy: async (path: string, how: DeployOptions = {}) => actors.deploy(await bundleModule(path, how), how),
    stateDir: state.directory,
    taken: taken.map(t => basename(t)),
    founded: mesh.source === 'founded',
    warnings: [
      ...foreign.map(
        path => `skipped ${path} because it belongs to another machine; if that machine is gone, pass --state-dir ${path} to take it over`
      ),
      ...mesh.warnings,
      ...nativeWarnings(),
      ...(python === undefined || engines.scriptPython !== undefined || options.isEmbedded ? [] : [await withoutTorch(python)]),
      ...(bulkPorts === undefined ? [] : portWarnings(bulkPorts, usable(devices).length)),
      ...gaps()
    ],
    closed: closed.promise
  })
  service.resolve(running)
  return running
}

/** These are registered after the nodes' own actors, because deployed actors may call them. */
function registerPublicActors(
  { runtime, agent, deployments }: ReturnType<typeof prepare>,
  service: Promise<RunningNode>,
  shared: SharedData,
  { resolveSpec }: LibraryParts
): void {
  const node = agent.components
  const describeJob = (job: string): CheckpointedJob => {
    const local = node.jobs.get(job)!
    const record = recordForWorkers(node, local.kind, local.record) as JobRecord
    // Data is shared only while its job runs.
    return { job, spec: record.spec, fingerprint: record.fingerprint, storage: shared.forTrainer({ ...record, spec: {} }) }
  }
  runtime.register(modelActor({ service, deployments, describeJob }), { everywhere: true, isCopiedForMaps: true })
  runtime.register(runtime.taskActor, { everywhere: true })
  if (resolveSpec === undefined) return
  const training = trainingActor({ node, deployments, service, resolveSpec })
  runtime.register(training, { everywhere: true, local: true })
}

async function withoutTorch(python: string): Promise<string> {
  const advice = `to train with it, run ${await installCommand(python, 'torch')} and start the node again`
  return `${python} has no PyTorch, so it runs only functions and classes; ${advice}`
}

/** Returns a warning if the native addon is unavailable. Training then gives the same results up to rounding, but is slower. */
function nativeWarnings(): string[] {
  const { problem } = nativeReport()
  return problem === undefined ? [] : [`training is slower without the native layer: ${problem}`]
}

function prepare(
  mesh: Mesh,
  state: State,
  plainLogger: Logger,
  settings: Pick<AgentInit, 'kinds' | 'environments' | 'announce' | 'filePorts' | 'dataRoots' | 'allowsData' | 'isEmbedded' | 'warmStart'>,
  { fabrics, ...hosting }: Pick<StartNodeOptions, 'fabrics'> & Pick<DeploymentsInit, 'allowsGrants' | 'launchPython' | 'stateObstacle'>
) {
  const logger = rewritingLogger(plainLogger, mesh.withHostNames)
  const deployments = new Deployments({ mesh, logger, clock: systemClock, folder: join(state.directory, 'code'), ...hosting })
  const plan = {
    isDrained: (): boolean => agent.components.drains.get(mesh.peer) !== undefined,
    isPlanned: (device: string): boolean => agent.components.queue.isPlanned(device),
    isWanted: (device: string): boolean => agent.components.queue.isWanted(device)
  }
  const channels = new CallChannels({ mesh, logger, fabrics, ports: settings.filePorts })
  const store = state.kv(`actors/${mesh.name}`)
  // A job reports its usage every few seconds, also while its checkpoint keeps the disk busy.
  const deferredFlush = { actors: ['job'], run: state.deferFlush }
  const runtime = new Runtime({ mesh, logger, store, deferredFlush, hold: holdDeviceNow, deployed: deployments, plan, channels })
  const agent = new NodeAgent({ mesh, runtime, clock: systemClock, logger, folder: join(state.directory, 'jobs'), ...settings })
  agent.start()
  const claims = claimActor(job => agent.components.jobs.has(job) || mesh.records.get('job', job) !== undefined)
  runtime.register(claims, { everywhere: true })
  deployments.attach(runtime)
  const access = new Access({ ...agent.components, kv: state.kv(`tokens/${mesh.name}`), stateDir: state.directory })
  return { runtime, agent, access, deployments, actors: new Actors(mesh, runtime, deployments) }
}
