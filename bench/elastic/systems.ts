// Starts each system on the hosts of a testbed. Timeouts are shortened to suit a local network, except those of gradmesh.
import { once } from 'node:events'
import { existsSync, readFileSync, writeFileSync } from 'node:fs'
import { dirname, join } from 'node:path'
import { Fleet, LAUNCHER } from '../../test/chaos/fleet.ts'
import type { Testbed } from '../../test/chaos/testbed.ts'
import type { Host } from '../../test/hosts/index.ts'
import { until } from '../../test/processes/cluster.ts'
import { Hosts } from './hosts.ts'
import type { TaskSettings } from './states.ts'

const COORDINATOR_PORT = 29400

export interface Launch {
  testbed: Testbed
  python: string
  script: string
  settings: TaskSettings
}

export interface Deployment {
  /** The hosts that train. */
  hosts: Host[]
  powerOff(index: number): Promise<void>
  /** Starts the node of a host that has booted. */
  restart(index: number): Promise<void>
  /** Kills all processes of a node, and starts a new one in its place. */
  replace(index: number): Promise<void>
  /** Kills the first node and the coordinator, and replaces neither. */
  killFirstAndCoordinator(): Promise<void>
}

export interface System {
  title: string
  /** Its script is `with_PORT.py`. */
  port: string
  /** The Python packages that it needs. */
  packages: string[]
  /** How many of the task's batches make one of its steps. */
  batchesPerStep?: number
  startsTogether?: boolean
  /** Whether it gives slower nodes fewer samples. */
  balances?: boolean
  start(launch: Launch): Promise<Deployment>
}

export const SYSTEMS: Record<string, System> = {
  gradmesh: gradmeshWith(),
  'gradmesh-bf16': gradmeshWith('--codec', 'bf16'),
  'gradmesh-balance': { ...gradmeshWith('--balance'), balances: true },
  // A group that starts late would lose samples before any kill.
  torchft: { title: 'torchft', packages: ['torchft', 'torchdata'], port: 'torchft', startsTogether: true, start: startTorchft },
  // Its peers need seconds to find each other for each step, so its documentation advises large batches.
  hivemind: { title: 'Hivemind', packages: ['hivemind'], port: 'hivemind', batchesPerStep: 40, start: startHivemind },
  ray: { title: 'Ray Train', packages: ['ray'], port: 'ray', start: startRay },
  torchrun: { title: 'torchrun', packages: ['torch'], port: 'torchrun', start: startTorchrun }
}

function gradmeshWith(...options: string[]): System {
  const title = ['gradmesh', ...options].join(' ')
  return { title, packages: ['torch'], port: 'gradmesh', start: launch => startGradmesh(launch, options) }
}

async function startGradmesh({ testbed, python, script, settings }: Launch, options: string[]): Promise<Deployment> {
  const fleet = new Fleet(testbed, settings.nodes, 0)
  const hosts = fleet.nodes.map(node => node.host)
  if (settings.megabits !== undefined) for (const host of hosts) host.limit(settings.megabits)
  await fleet.start(['--python', python, '--fabric', 'shm,rdma,stream'])
  await fleet.converged()
  const first = fleet.nodes[0]!
  const flags = ['--project', dirname(script), '--checkpoint-every', '1000000000', '--node', first.stateDir, ...options]
  const [code] = await once(testbed.spawn(first.host, [process.execPath, LAUNCHER, 'train', script, '--detach', ...flags]), 'exit')
  if (code !== 0) throw new Error(`mesh train ended with ${code}`)
  return {
    hosts,
    powerOff: index => fleet.nodes[index]!.powerOff(),
    restart: index => fleet.nodes[index]!.start(),
    replace: index => fleet.nodes[index]!.replace(),
    killFirstAndCoordinator: () => first.kill()
  }
}

async function startTorchft({ testbed, python, script, settings }: Launch): Promise<Deployment> {
  const hosts = new Hosts(testbed, settings)
  const lighthouse = join(dirname(python), 'torchft_lighthouse')
  // By default, a dead group is dropped after 5 s.
  const timeouts = ['--join_timeout_ms=10000', '--heartbeat_timeout_ms=1000']
  hosts.startCoordinator([lighthouse, `--bind=0.0.0.0:${COORDINATOR_PORT}`, `--min_replicas=${settings.nodes - 1}`, ...timeouts])
  await hosts.startNodes((host, index) => ({
    command: [python, '-m', 'torch.distributed.run', '--nnodes=1', '--nproc-per-node=1', `--master-addr=${host.address}`, script],
    env: { REPLICA_GROUP_ID: String(index), TORCHFT_LIGHTHOUSE: `http://${hosts.coordinator.address}:${COORDINATOR_PORT}` }
  }))
  return hosts
}

async function startHivemind({ testbed, python, script, settings }: Launch): Promise<Deployment> {
  const hosts = new Hosts(testbed, settings)
  const addressFile = join(settings.sharedFolder, 'initial-peer')
  const serve = [
    'import hivemind, pathlib, signal, sys',
    'dht = hivemind.DHT(host_maddrs=[sys.argv[1]], nat_port_map=False, start=True)',
    'pathlib.Path(sys.argv[2]).write_text(str(dht.get_visible_maddrs()[0]))',
    'signal.pause()'
  ]
  hosts.startCoordinator([python, '-c', serve.join('\n'), `/ip4/${hosts.coordinator.address}/tcp/${COORDINATOR_PORT}`, addressFile])
  const address = await until('the initial peer', () => (existsSync(addressFile) && readFileSync(addressFile, 'utf8')) || undefined)
  await hosts.startNodes(() => ({ command: [python, script], env: { INITIAL_PEER: address } }))
  return hosts
}

async function startRay({ testbed, python, script, settings }: Launch): Promise<Deployment> {
  const hosts = new Hosts(testbed, settings)
  const head = hosts.coordinator.address
  // Without this file in its home folder, Ray asks cloud metadata services where it runs, even with usage statistics off.
  writeFileSync(join(testbed.scratch, 'ray_bootstrap_config.yaml'), 'provider: { type: local }\n')
  const env = {
    HOME: testbed.scratch,
    PYTHONPATH: import.meta.dirname,
    RAY_ADDRESS: `${head}:${COORDINATOR_PORT}`,
    RAY_TMPDIR: testbed.scratch,
    RAY_USAGE_STATS_ENABLED: '0',
    // By default, a dead node is dropped after 15 s, and workers can report a checkpoint only every 2 s.
    RAY_health_check_period_ms: '500',
    RAY_health_check_failure_threshold: '2',
    RAY_TRAIN_HEALTH_CHECK_INTERVAL_S: '0.5'
  }
  const start = [python, '-m', 'ray.scripts.scripts', 'start', '--block', '--disable-usage-stats', '--object-store-memory=100000000']
  const headFlags = ['--head', `--port=${COORDINATOR_PORT}`, '--num-cpus=0', '--include-dashboard=false']
  hosts.startCoordinator([...start, ...headFlags, `--node-ip-address=${head}`], env)
  const started = (host: Host) => until(`Ray on ${host.name}`, () => hosts.logOf(host).includes('Ray runtime started'))
  await started(hosts.coordinator)
  // Nodes that share Ray's temporary folder take each other's sockets, so each mounts a new one, which is kept for its logs.
  const withOwnFolder = ['sh', '-c', 'mount --bind "$(mktemp -d "$0-XXXX")" "$RAY_TMPDIR/ray" && exec "$@"']
  const program = (host: Host) => {
    const flags = [`--address=${env.RAY_ADDRESS}`, '--num-cpus=1', `--node-ip-address=${host.address}`]
    return { command: [...withOwnFolder, join(testbed.out, host.name), ...start, ...flags], env }
  }
  // A node gives up if it starts too slowly, so they do not compete for the cores.
  await hosts.startNodes(program, started)
  hosts.startCoordinator([python, script], env)
  return hosts
}

async function startTorchrun({ testbed, python, script, settings }: Launch): Promise<Deployment> {
  const hosts = new Hosts(testbed, settings)
  const store = hosts.coordinator.address
  const serve = `import signal, torch.distributed as d; s = d.TCPStore('${store}', ${COORDINATOR_PORT}, is_master=True); signal.pause()`
  hosts.startCoordinator([python, '-c', serve])
  const flags = [
    `--nnodes=${settings.nodes - 1}:${settings.nodes}`,
    '--nproc-per-node=1',
    '--max-restarts=100000',
    '--rdzv-backend=c10d',
    '--rdzv-id=elastic',
    `--rdzv-endpoint=${store}:${COORDINATOR_PORT}`,
    // By default, a dead agent is dropped after 15 s, and a rendezvous waits 30 s for more agents.
    '--rdzv-conf=is_host=0,keep_alive_interval=1,keep_alive_max_attempt=3,last_call_timeout=5'
  ]
  await hosts.startNodes(host => ({
    command: [python, '-m', 'torch.distributed.run', ...flags, `--local-addr=${host.address}`, script],
    // With a shared store, restarted workers can read the addresses that their predecessors left in it.
    env: { TORCH_DISABLE_SHARE_RDZV_TCP_STORE: '1' }
  }))
  return hosts
}
