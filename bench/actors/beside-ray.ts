// Compares calls and maps from one host to actors on another with Ray's. The hosts are network namespaces of this machine.
import assert from 'node:assert'
import { randomBytes } from 'node:crypto'
import { join } from 'node:path'
import { type Host, Network, networkUnavailable } from '../../test/hosts/index.ts'

const ROWS = { small: 'a call with 100 bytes', large: '100 MB each way', mapped: '10,000 mapped calls', cold: 'a cold start' }
const RAY_PORT = 6379
/** Each input of the map that computes is a key derivation with this many iterations of PBKDF2. */
const ITERATIONS = 30_000
const COMPUTE_ROUNDS = 3

type Times = Partial<Record<keyof typeof ROWS | 'largeCpu', number>>

/** The milliseconds of a plain loop, of the first map, which starts the processes, and of a later map. */
type ComputeTimes = Record<'loop' | 'first' | 'map', number> & { digest: string }

interface Programs {
  gradmesh: string
  ray: string
  /** The arguments of both. */
  args: string[]
}

function resultOf<T>(output: string): T {
  return JSON.parse(output.split('\n').findLast(line => line.startsWith('{'))!)
}

async function withGradmesh<T>(caller: Host, server: Host, { gradmesh, args }: Programs): Promise<T> {
  const program = ['node', join(import.meta.dirname, gradmesh)]
  const [, invite] = await server.start([...program, 'serve']).waitFor(/^invite (\S+)\n/m)
  const output = await caller.output([...program, ...args], { env: { GRADMESH_INVITE: invite! } })
  server.signal('SIGKILL')
  return resultOf(output)
}

async function withRay<T>(caller: Host, server: Host, python: string, { ray, args }: Programs): Promise<T> {
  const head = `${caller.address}:${RAY_PORT}`
  const env = { RAY_USAGE_STATS_ENABLED: '0', RAY_AUTH_MODE: 'token', RAY_AUTH_TOKEN: randomBytes(32).toString('hex') }
  const start = async (host: Host, flags: string[]): Promise<void> => {
    // Without this file in its home folder, Ray asks cloud metadata services where it runs, even with usage statistics off.
    host.write({ 'ray_bootstrap_config.yaml': 'provider: { type: local }\n' })
    const common = ['--block', '--disable-usage-stats', '--object-store-memory=1000000000', `--node-ip-address=${host.address}`]
    await host.start([python, '-u', '-m', 'ray.scripts.scripts', 'start', ...common, ...flags], { env }).waitFor(/Ray runtime started/)
  }
  await start(caller, ['--head', `--port=${RAY_PORT}`, '--num-cpus=0', '--include-dashboard=false'])
  await start(server, [`--address=${head}`, '--resources={"server":1}'])
  return resultOf(await caller.output([python, join(import.meta.dirname, ray), head, caller.address, ...args], { env }))
}

/** Runs both programs in turn on two new hosts. Returns undefined if this machine cannot make hosts. */
async function measure<Ours, Theirs>(programs: Programs, python: string | undefined): Promise<{ ours: Ours; ray?: Theirs } | undefined> {
  const problem = networkUnavailable()
  if (problem !== undefined) return void console.log(`skipped the calls between hosts: ${problem}`)
  if (python === undefined) console.log('to compare with Ray, pass --ray PYTHON')
  const network = new Network(undefined, { python })
  try {
    const [caller, server] = [network.addHost('caller'), network.addHost('server')]
    const ours = await withGradmesh<Ours>(caller, server, programs)
    if (python === undefined) return { ours }
    const ray = await withRay<Theirs>(caller, server, python, programs).catch(error => void console.log(`Ray has failed: ${error.message}`))
    return { ours, ray }
  } finally {
    network.close()
  }
}

/** @param python - an interpreter with Ray and NumPy. Without it, only gradmesh is measured. */
export async function callsBesideRay(python: string | undefined): Promise<void> {
  const programs = { gradmesh: 'with-gradmesh.ts', ray: 'with_ray.py', args: [] }
  const { ours = {}, ray = {} } = (await measure<Record<string, Times>, Times>(programs, python)) ?? {}
  for (const [kind, times] of Object.entries(ours)) {
    for (const [row, title] of Object.entries(ROWS) as [keyof Times, string][]) {
      const [own, theirs] = [times[row], ray[row]]
      if (own === undefined) continue
      const comparison = theirs === undefined ? '' : `; Ray ${theirs.toFixed(2)} ms; ${(theirs / own).toFixed(2)} times Ray's speed`
      console.log(`${kind} actor, ${title}: ${own.toFixed(2)} ms${comparison}`)
    }
    console.log(`${kind} actor, ${ROWS.large}: ${(times.largeCpu! / 1000).toFixed(2)} CPU seconds on both hosts`)
  }
}

/** Node.js and Python have different builds of OpenSSL, so each map is also compared with a loop in its own language. */
export async function computeBesideRay(python: string | undefined, inputs: number): Promise<void> {
  const programs = {
    gradmesh: 'compute-with-gradmesh.ts',
    ray: 'compute_with_ray.py',
    args: [inputs, ITERATIONS, COMPUTE_ROUNDS].map(String)
  }
  const { ours, ray } = (await measure<ComputeTimes, ComputeTimes>(programs, python)) ?? {}
  if (ours === undefined) return
  const speedUp = ({ loop, map }: ComputeTimes) => loop / map
  for (const [name, times] of Object.entries({ gradmesh: ours, ...(ray && { Ray: ray }) })) {
    const [loop, first, map] = [times.loop, times.first, times.map].map(ms => `${(ms / 1000).toFixed(2)} s`)
    console.log(
      `${name}, ${inputs} key derivations: a loop ${loop}, the first map ${first}, a map ${map}; ${speedUp(times).toFixed(2)} times one core`
    )
  }
  if (ray === undefined) return
  assert.equal(ours.digest, ray.digest, 'both maps compute the same keys')
  const [measured, corrected] = [ray.map / ours.map, speedUp(ours) / speedUp(ray)].map(ratio => ratio.toFixed(2))
  console.log(`a map that computes: ${measured} times Ray's speed, and ${corrected} times if both loops were equally fast`)
}
