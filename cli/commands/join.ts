import { basename, dirname, resolve } from 'node:path'
import { setTimeout } from 'node:timers/promises'
import type { Command } from 'commander'
import { InvalidParametersError } from '../../common/index.ts'
import { duration, integer, label, number, oneOf, size, wrongValue } from '../../common/options/index.ts'
import { counted, plain, quote } from '../../common/text/index.ts'
import { dataRoots } from '../../library/commands.ts'
import type { FabricChoice, NodeStatus, StartNodeOptions } from '../../node/service-types.ts'
import { ownPython } from '../../training/names/pytorch.ts'
import type { HttpServer } from '../../web/index.ts'
import { withInvite } from '../called-as.ts'
import { applyConfiguration } from '../configuration.ts'
import type { Context, LocalNode } from '../context.ts'
import { runningNodes } from '../control/discover.ts'
import { serveControl } from '../control/server.ts'
import { startDetached } from '../detach.ts'
import {
  addTlsOptions,
  allowHostOption,
  allowOriginOption,
  announceHttp,
  checkTlsFlags,
  httpOptions,
  type TlsFlags,
  tlsOptions
} from '../http-options.ts'
import { INTERRUPTED, interruptible } from '../interrupt.ts'
import { subcommand, text } from '../options.ts'
import { fabrics, multiaddr, portRange } from '../parse.ts'
import { peerAddress } from '../peer-address.ts'
import { type PythonFlag, pythonOfNode } from '../python.ts'
import { stopNode } from '../stop-node.ts'
import { hostOf, localNode } from '../terminal/hosts.ts'
import { type Level, nodeLogger } from '../terminal/logger.ts'
import { isBehindWindows, wslWarning } from '../wsl.ts'

/** How long to wait for an invite from another node that is starting on this machine at the same time. */
const NEIGHBOUR_TIMEOUT_MS = 15_000
const POLL_MS = 250
/** The longest pause between two checks of whether a waiting node has found its mesh. */
const MAX_POLL_MS = 3000

/** The flags that are options of the node under the same name. */
type StartFlags = Pick<StartNodeOptions, 'gpus' | 'cpus' | 'threads' | 'allowPlugins' | 'allowRequirements' | 'warmStart' | 'stateDir'> &
  Pick<StartNodeOptions, 'invite' | 'listen' | 'announce' | 'behindNat' | 'bulkPorts' | 'mdns' | 'trustState' | 'trustedNetwork'>

interface JoinFlags extends StartFlags, TlsFlags {
  detach?: boolean
  stop?: string | boolean
  python?: PythonFlag
  maxUpload?: number
  leaveAfterIdle?: number
  handOver?: boolean
  key?: string
  peer?: string[]
  relay: boolean
  relayConnections?: number
  relayBandwidth?: number
  label?: Record<string, string>
  dataRoot?: string[]
  passEnv?: string[]
  allowGrants?: boolean
  allowData?: boolean
  engineModule?: string[]
  fabric?: FabricChoice[]
  newMesh?: boolean
  http?: number
  httpHost?: string
  allowHost?: string[]
  allowOrigin?: string[]
  slurm: boolean
  slurmJob?: string
  logLevel: Level
}

export function joinCommand(context: Context): Command {
  const command = subcommand(
    'join',
    'start a node and join a mesh, using an invite, the saved membership, a shared key or another node on this machine; with none of these, create a new mesh'
  )
    .flag(
      '--config <file>',
      'read flags from this YAML file; --foo-bar can also be set as GRADMESH_FOO_BAR (docs/deploy/deployment.md)',
      text
    )
    .option('--detach', 'run the node in the background, with its log in the state folder (docs/deploy/mesh.md)')
    .option('--stop [node]', "instead, stop this machine's node, or the one with this name or state folder; it remains a member")
    .flag('--gpus <n>', 'train on n GPUs (default: all)', integer(0, 1024))
    .flag('--cpus <n>', 'train on n CPU slots instead of GPUs (default without a GPU: enough slots to use all cores)', integer(0, 1024))
    .flag('--threads <n>', 'CPU threads per trainer (default: all cores on a machine without a GPU, or 1 with --cpus)', integer(1, 1024))
    .flag('--invite <token>', 'an invite from mesh invite (default: the GRADMESH_INVITE environment variable)', text)
    .flag('--key <file>', "the mesh's shared key, from mesh key new", text)
    .option('--new-mesh', 'create a new mesh instead of joining that of another node on this machine')
    .list(
      '--peer <address>',
      'a member to dial, as HOST[:PORT] (default port: 4001) or a multiaddr; a name stands for all its addresses; may be repeated',
      peerAddress
    )
    .list('--listen <multiaddr>', 'an address to listen on, such as /ip4/0.0.0.0/tcp/4001; may be repeated', multiaddr)
    .list('--announce <multiaddr>', 'an external address of this machine, for example behind NAT; may be repeated', multiaddr)
    .option('--behind-nat', 'let members reach this node through relays even if no NAT is detected, for example behind a firewall')
    .option('--no-relay', 'do not relay traffic for members behind NAT')
    .flag('--relay-connections <n>', 'relay at most n connections at once (default: 256)', integer(1, 100_000))
    .flag('--relay-bandwidth <mbit>', 'relay at most this many Mbit/s in total (default: no limit)', number({ from: 1 }))
    .flag('--label <key=value>', 'label this node, so that jobs can select it with --where; may be repeated', label)
    .list('--data-root <dir>', 'allow jobs to read data only from this folder or URL prefix; may be repeated', text)
    .option('--allow-data', "without --data-root, let other members' jobs read any file or URL; --python implies it (docs/data/storage.md)")
    .list('--engine-module <file>', 'load an engine that jobs can select with --engine (docs/internals/engines.md); may be repeated', text)
    .flag(
      '--python [path]',
      "take part in PyTorch jobs and run Python functions, whose code runs with the node's privileges; the default interpreter is that of this command's environment, or python3 (docs/train/pytorch.md)",
      text
    )
    .option('--allow-requirements', 'with --python, let jobs install packages into virtual environments (docs/train/environment.md)')
    .list(
      '--pass-env <name>',
      'give every job this variable of the node, even if it is a secret; may be repeated (docs/train/environment.md)',
      variableName
    )
    .option('--no-warm-start', "keep no spare Python process with the latest script's imports (docs/train/jobs.md)")
    .option(
      '--allow-plugins',
      "take part in jobs that bring their own strategy, codec or optimizer; that code runs with the node's privileges (docs/research/plugins.md)"
    )
    .option(
      '--allow-grants',
      'give deployed actors the files, network and programs that mesh policy grants; --python and --allow-plugins imply it (docs/actors/deploying.md)'
    )
    .option('--state-dir <dir>', "the node's state folder (default: the first free one under $XDG_STATE_HOME/gradmesh)")
    .option('--trust-state', 'vote at once with a state folder that was moved to another disk after a crash (docs/deploy/state-folders.md)')
    .flag('--bulk-ports <first-last>', 'TCP port range for gradient traffic; each trainer needs two ports', portRange)
    .flag(
      '--fabric <names>',
      'transports for gradients, comma-separated: shm, rdma, stream (default: all, but RoCE only with --trusted-network); stream (encrypted TCP) is always allowed; infiniband or roce selects rdma regardless of the link layer that the system reports',
      fabrics
    )
    .flag(
      '--trusted-network <interface>',
      "let NCCL connect this node's GPUs with those of other nodes on this network, unencrypted (docs/deploy/trusted-network.md)",
      text
    )
    .flag(
      '--http <port>',
      'serve the dashboard and the HTTP API (docs/reference/http-api.md) on this port, or 0 for any',
      integer(0, 65_535)
    )
    .flag('--http-host <address>', 'the address for --http; use --tls if other machines can reach it (default: 127.0.0.1)', text)
    .addOption(allowHostOption())
    .addOption(allowOriginOption())
  return addTlsOptions(command)
    .flag('--max-upload <size>', "the most that one person's unfinished jobs may have uploaded to this node (default: 20GB)", size())
    .flag(
      '--leave-after-idle <time>',
      'leave the mesh and exit once nothing has needed this node for this long, such as 10m (docs/deploy/autoscaling.md)',
      duration(1000, 365 * 86_400_000)
    )
    .option('--hand-over', 'before stopping, wait until another node has the files and logs of jobs that only this one has')
    .option('--no-mdns', 'do not look for peers on the local network')
    .flag('--slurm-job <id>', 'join the nodes of this running Slurm job, which use the same --key (docs/deploy/slurm.md)', slurmJobId)
    .option('--no-slurm', 'do not take peers, devices and a state folder from the Slurm job in which this command runs')
    .flag('--log-level <level>', 'lowest level to log: debug, info, warn or error', oneOf('debug', 'info', 'warn', 'error'), 'info')
    .action(async (_, command: Command) => {
      await applyConfiguration(command, context, ['gpus', 'cpus'])
      if (command.getOptionValue('json')) context.output.useJson()
      const flags = command.opts<JoinFlags>()
      const stateDir = flags.stateDir === undefined ? undefined : resolve(context.cwd, flags.stateDir)
      if (typeof flags.stop === 'string') await stopNode(context, flags.stop)
      else if (flags.stop) await stopNode(context, stateDir)
      else if (flags.detach && context.reportReady === undefined) await detach(context, stateDir)
      else await join(context, flags)
    })
}

async function detach(context: Context, stateDir: string | undefined): Promise<void> {
  const { output, mesh, stateBase } = context
  const node = await startDetached(context, stateDir ?? stateBase)
  if (node === undefined) return
  const name = dirname(node.stateDir) === stateBase ? basename(node.stateDir) : node.stateDir
  output.record({ type: 'node-detached', ...node })
  output.line(`the node runs in the background, and its log is ${plain(node.log)}`)
  output.line(`to stop it: ${mesh} join --stop ${quote(name)}`)
}

function variableName(flag: string, text: string): string {
  if (/^[A-Za-z_]\w*$/.test(text)) return text
  throw new InvalidParametersError(`${flag} takes only the name of a variable, such as HF_TOKEN; set its value in the node's environment`)
}

function slurmJobId(flag: string, text: string): string {
  if (/^\d{1,10}(_\d{1,10})?$/.test(text)) return text
  throw wrongValue(flag, 'a job id such as 1234 or 1234_5', text)
}

/** Returns whether the node runs in a Slurm job or joins one. */
function usesSlurm({ env }: Context, flags: JoinFlags): boolean {
  return flags.slurm && (flags.slurmJob !== undefined || Boolean(env['SLURM_JOB_ID']))
}

async function startNode(context: Context, flags: JoinFlags, options: StartNodeOptions): Promise<LocalNode> {
  if (!usesSlurm(context, flags)) return await context.startNode(options)
  const { startInAllocation } = await import('../slurm/allocation.ts')
  return await startInAllocation(context, options, flags.slurmJob)
}

async function join(context: Context, flags: JoinFlags): Promise<void> {
  if ((flags.gpus ?? 0) > 0 && (flags.cpus ?? 0) > 0) {
    throw new InvalidParametersError('a node trains on either GPUs or CPUs, so --gpus and --cpus cannot be combined: give one of them')
  }
  if (flags.http === undefined && (flags.httpHost !== undefined || flags.allowHost !== undefined)) {
    throw new InvalidParametersError('--http-host and --allow-host apply only with --http PORT')
  }
  if (flags.http === undefined && (flags.tls || flags.tlsCert !== undefined || flags.allowOrigin !== undefined))
    throw new InvalidParametersError('--tls, --tls-cert and --allow-origin apply only with --http PORT')
  checkTlsFlags(flags)
  if (flags.slurmJob !== undefined && (flags.key === undefined || !flags.slurm)) {
    throw new InvalidParametersError("--slurm-job needs the key file of that job's nodes in --key, and cannot be combined with --no-slurm")
  }
  if (!flags.relay && (flags.relayConnections !== undefined || flags.relayBandwidth !== undefined)) {
    throw new InvalidParametersError('--relay-connections and --relay-bandwidth cannot be combined with --no-relay')
  }
  let node: LocalNode | undefined
  const { promise: stopped, resolve: stop } = Promise.withResolvers<void>()
  await interruptible(
    usesSlurm(context, flags) ? withSingleSigterm(context) : context,
    (abort, by) => {
      if (node === undefined) return abort()
      // Service managers stop a process with SIGTERM and expect exit code 0 after a clean shutdown.
      if (by !== 'SIGTERM') context.exitCode = INTERRUPTED
      context.output.line('closing the node; Ctrl-C again ends it at once')
      stop()
    },
    async signal => {
      const neighbour = (starting: boolean) => localInvite(context, starting ? NEIGHBOUR_TIMEOUT_MS : 0, signal)
      node = await startNode(context, flags, { ...options(context, flags), ...(flags.newMesh ? {} : { neighbour }), signal })
      // From here on, an interrupt shuts the node down cleanly.
      const control = await serveControl({ folder: node.stateDir, service: node }).catch(async error => {
        await node?.close()
        throw error
      })
      const closing = new AbortController()
      let http: HttpServer | undefined
      try {
        http = await startHttp(context, node, flags)
        const { waiting } = await announce(context, node, flags)
        if (http !== undefined) announceHttp(context, http)
        context.reportReady?.(node.stateDir)
        if (waiting) {
          announceJoining(context, node, closing.signal).catch(error => {
            if (!closing.signal.aborted) context.output.warn(`cannot tell whether this node has joined: ${(error as Error).message}`)
          })
        }
        await Promise.race([stopped, node.closed])
      } finally {
        closing.abort()
        http?.drain()
        await control.close()
        await node.close().finally(() => http?.close())
      }
    }
  )
}

/** Drops every SIGTERM after the first. Slurm sends one at preemption and one after the grace time, which must not cut the handover short. */
function withSingleSigterm(context: Context): Pick<Context, 'onInterrupt'> {
  let received = false
  return {
    onInterrupt: handler =>
      context.onInterrupt(signal => {
        if (signal === 'SIGTERM' && received) return
        received ||= signal === 'SIGTERM'
        handler(signal)
      })
  }
}

async function startHttp(context: Context, node: LocalNode, flags: JoinFlags): Promise<HttpServer | undefined> {
  const { http, httpHost, allowHost, allowOrigin } = flags
  if (http === undefined) return undefined
  const { serveNode } = await import('../../web/server.ts')
  const options = httpOptions(context, { port: http, host: httpHost, allowHost, allowOrigin })
  return await serveNode(async () => ({ service: node, folder: node.stateDir }), {
    ...options,
    tls: tlsOptions(context, flags, node.stateDir)
  })
}

/** Gets an invite from another node on this machine, waiting up to `timeoutMs` for one to start. */
async function localInvite({ stateBase, output, mesh }: Context, timeoutMs: number, signal: AbortSignal): Promise<string | undefined> {
  for (let waited = 0; ; waited += POLL_MS) {
    try {
      for await (const { client } of runningNodes({ base: stateBase, embedded: false, signal })) {
        const invite = await client.invite({ ttl: 600_000, signal })
        output.line(`joining the mesh that already runs on this machine; use ${mesh} join --new-mesh to create a separate one`)
        return invite
      }
    } catch (error) {
      signal.throwIfAborted()
      output.warn(`cannot get an invite from a node on this machine: ${(error as Error).message}`)
      return undefined
    }
    if (waited >= timeoutMs) return undefined
    if (waited === 4 * POLL_MS)
      output.line(`waiting up to ${timeoutMs / 1000} s for another node on this machine; use ${mesh} join --new-mesh to skip this`)
    await setTimeout(POLL_MS, undefined, { signal })
  }
}

function options(context: Context, flags: JoinFlags): StartNodeOptions {
  const path = (text: string) => resolve(context.cwd, text)
  const python = pythonOfNode(context, flags.python)
  const { gpus, cpus, threads, allowPlugins, allowRequirements, invite, listen, announce, behindNat, bulkPorts, mdns } = flags
  return {
    ...{ gpus, cpus, threads, python, allowPlugins, allowRequirements, invite, listen, announce, behindNat, bulkPorts, mdns },
    stateDir: flags.stateDir === undefined ? undefined : path(flags.stateDir),
    keyFile: flags.key === undefined ? undefined : path(flags.key),
    trustState: flags.trustState,
    warmStart: flags.warmStart,
    passEnv: flags.passEnv,
    allowGrants: flags.allowGrants,
    allowData: flags.allowData,
    trustedNetwork: flags.trustedNetwork,
    peers: flags.peer,
    relay: flags.relay && { connections: flags.relayConnections, bytesPerSecond: flags.relayBandwidth && flags.relayBandwidth * 125_000 },
    labels: flags.label,
    ...(flags.maxUpload !== undefined && { maxUpload: flags.maxUpload }),
    ...(flags.leaveAfterIdle !== undefined && { leaveAfterIdle: flags.leaveAfterIdle }),
    ...(flags.handOver && { handOver: true }),
    dataRoots: dataRoots(flags.dataRoot, context.cwd),
    engines: flags.engineModule?.map(path),
    fabrics: flags.fabric,
    logger: nodeLogger(context.output, flags.logLevel)
  }
}

/** Prints how the node has started, and returns the status that this was based on. */
async function announce(context: Context, node: LocalNode, flags: JoinFlags): Promise<NodeStatus> {
  const { output } = context
  const { taken, founded, stateDir } = node
  const status = await node.status()
  // A new mesh needs an invite right away. Later ones come from `mesh invite`.
  const invite = founded ? await node.invite({ ttl: 24 * 3_600_000, short: !output.json }) : undefined
  if (invite !== undefined) node.access?.record?.({ action: 'mesh join', detail: node.access.describeInvite?.(invite), status: 200 })
  output.record({
    type: 'joined',
    node: status.node,
    stateDir,
    taken: [...taken],
    founded,
    waiting: status.waiting ?? false,
    mesh: status.mesh,
    peer: status.peer,
    addresses: status.addresses,
    devices: status.devices,
    invite: invite ?? null
  })
  if (taken.length > 0) output.line(`this node is called ${basename(stateDir)}, beside ${taken.join(', ')} on this machine`)
  if (status.waiting) output.lines(waitingLines(status, flags, usesSlurm(context, flags)))
  else output.line(`${localNode(status.node)} ${founded ? 'has created a' : 'has joined the'} mesh`)
  if (founded && flags.stateDir !== undefined && !flags.newMesh) {
    output.line(
      'a node with --state-dir does not join other nodes of this machine by itself; to add it to their mesh, restart it with --invite'
    )
  }
  const direct = status.addresses.filter(address => !address.includes('/p2p-circuit'))
  const ports = new Set(direct.flatMap(address => /\/tcp\/(\d+)/.exec(address)?.[1] ?? []))
  if (ports.size > 0) output.line(`listens on TCP port ${[...ports].join(' and ')}`)
  for (const { kind, name, threads } of status.devices.filter(d => d.providers.length > 0)) {
    output.line(`trains on ${kind} ${plain(name)}${threads === undefined ? '' : ` with ${counted(threads, 'thread')}`}`)
  }
  if (flags.trustedNetwork !== undefined) output.line(`lets NCCL use ${plain(flags.trustedNetwork)}, without encryption`)
  if (invite !== undefined) output.line(`join from elsewhere, within 24 hours: ${withInvite(joinElsewhere(context, flags), invite)}`)
  else output.line(`${context.mesh} invite prints an invite for others`)
  const unreachable = invite !== undefined && isBehindWindows() ? wslWarning(status.members) : undefined
  if (unreachable !== undefined) output.warn(unreachable)
  for (const warning of node.warnings) output.warn(warning)
  return status
}

/** Explains what a node that has reached no member is waiting for. */
function waitingLines({ node, mesh }: NodeStatus, { key, peer = [], mdns, listen }: JoinFlags, slurm: boolean): string[] {
  const onLoopback = listen?.every(address => /^\/ip4\/127\.|^\/ip6\/::1\//.test(address)) ?? false
  const methods = [
    ...(slurm && key !== undefined ? ['dials the hosts of the Slurm job'] : []),
    ...(peer.length > 0 ? [`dials ${peer.map(address => address.split('/p2p/')[0]).join(', ')}`] : []),
    ...(mdns && !onLoopback ? ['searches the local network by mDNS'] : [])
  ]
  const search =
    methods.length > 0 ? `it ${methods.join(' and ')}` : 'without mDNS or --peer, it finds only members that it remembers or that dial it'
  return [
    `${localNode(node)} is waiting for other members of mesh ${mesh}`,
    `${search}; until it reaches a member, new jobs use only this node`,
    `if members are running, give one's address with --peer and check the firewall${key === undefined ? '' : ' and the key file'}`
  ]
}

/** Prints a line as soon as a node that was waiting has found its mesh. */
async function announceJoining({ output }: Context, node: LocalNode, signal: AbortSignal): Promise<void> {
  for (let pause = POLL_MS; ; pause = Math.min(MAX_POLL_MS, 1.25 * pause)) {
    await setTimeout(pause, undefined, { signal })
    const status = await node.status({ signal })
    // A member's release and hostname arrive with its capabilities.
    const others = status.members.filter(member => !member.self && member.state === 'alive' && member.release !== undefined)
    if (status.waiting || others.length === 0) continue
    output.record({ type: 'connected', node: status.node, mesh: status.mesh, members: others.map(member => member.peer) })
    const more = others.length > 3 ? ` and ${others.length - 3} more` : ''
    output.line(`${localNode(status.node)} has joined the mesh with ${others.slice(0, 3).map(hostOf).join(', ')}${more}`)
    return
  }
}

/** Returns the command for other machines. It repeats `--python`, because a node without that would take no part in PyTorch jobs. */
function joinElsewhere({ mesh, env }: Context, { python }: JoinFlags): string {
  const command = `${ownPython(env) === undefined ? mesh : 'mesh'} join`
  if (!python) return command
  return python === true ? `${command} --python` : `${command} --python ${quote(python)}`
}
