// Compares calls and maps from one host to actors on another with Ray's. The hosts are network namespaces of this machine.
import assert from 'node:assert'
import { randomBytes } from 'node:crypto'
import { join } from 'node:path'
import { setTimeout as sleep } from 'node:timers/promises'
import { type Host, Network, networkUnavailable, startNode } from '../../test/hosts/index.ts'
import { until } from '../../test/processes/cluster.ts'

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

/** Starts Ray's head on the caller's host. Returns its address, and the variables of a program. @param flags - those of each host */
async function startRay(caller: Host, server: Host, python: string, flags: { caller: string[]; server: string[] }) {
  const head = `${caller.address}:${RAY_PORT}`
  const env = { RAY_USAGE_STATS_ENABLED: '0', RAY_AUTH_MODE: 'token', RAY_AUTH_TOKEN: randomBytes(32).toString('hex') }
  const start = async (host: Host, own: string[]): Promise<void> => {
    // Without this file in its home folder, Ray asks cloud metadata services where it runs, even with usage statistics off.
    host.write({ 'ray_bootstrap_config.yaml': 'provider: { type: local }\n' })
    const common = ['--block', '--disable-usage-stats', '--object-store-memory=1000000000', `--node-ip-address=${host.address}`]
    await host.start([python, '-u', '-m', 'ray.scripts.scripts', 'start', ...common, ...own], { env }).waitFor(/Ray runtime started/)
  }
  await start(caller, ['--head', `--port=${RAY_PORT}`, '--include-dashboard=false', ...flags.caller])
  await start(server, [`--address=${head}`, '--resources={"server":1}', ...flags.server])
  return { head, env }
}

async function withRay<T>(caller: Host, server: Host, python: string, { ray, args }: Programs): Promise<T> {
  const { head, env } = await startRay(caller, server, python, { caller: ['--num-cpus=0'], server: [] })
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

const PYTHON_ROWS = {
  start: "from the program's start to its first result",
  tiny: 'a map of 20,000 tiny inputs',
  small: 'a small call of one actor',
  compute: 'a map that computes',
  large: '100 MB to an actor and back'
}
const STARTS = 5

/** Runs one Python program with gradmesh and with Ray. Each host offers one core, and the actor is on the other host than the program. */
export async function pythonBesideRay(python: string | undefined): Promise<void> {
  const problem = python === undefined ? 'pass --ray PYTHON' : networkUnavailable()
  if (python === undefined || problem !== undefined) return console.log(`skipped the actors in Python: ${problem}`)
  const network = new Network(undefined, { python, env: { PYTHONPATH: join(import.meta.dirname, '../../python') } })
  try {
    const [caller, server] = [network.addHost('caller'), network.addHost('server')]
    const measure = async (args: string[], env?: Record<string, string>): Promise<Record<string, number>> => {
      const program = [python, join(import.meta.dirname, 'in_python.py')]
      const starts: number[] = []
      for (let round = 0; round < STARTS; round++) {
        const begun = performance.now()
        const command = caller.start([...program, 'start', ...args], { env })
        await command.waitFor(/^ready$/m)
        starts.push(performance.now() - begun)
        await command.ended
        // Ray starts a spare worker after a program has ended.
        await sleep(1000)
      }
      const start = starts.sort((a, b) => a - b)[STARTS >> 1]!
      console.log(`${args.length === 0 ? 'gradmesh' : 'Ray'}, start: ${start.toFixed(2)} ms`)
      const whole = caller.start([...program, 'all', ...args], { env })
      for (const stream of [whole.child.stdout, whole.child.stderr]) stream.pipe(process.stdout, { end: false })
      const { code, text } = await whole.ended
      assert.equal(code, 0)
      return { start, ...resultOf<object>(text) }
    }
    const first = await startNode(caller, ['--python', '--threads=1'])
    const { peer } = await startNode(server, ['--python', '--threads=1', '--label=host=server'], { invitedBy: first })
    await until('the nodes to meet', async () =>
      (await first.client.status()).members.some(member => member.peer === peer && member.python !== undefined)
    )
    const ours = await measure([])
    for (const host of [caller, server]) host.signal('SIGKILL')
    const { head, env } = await startRay(caller, server, python, { caller: ['--num-cpus=1'], server: ['--num-cpus=1'] })
    const ray = await measure([head, caller.address], env)
    for (const [row, title] of Object.entries(PYTHON_ROWS)) {
      const [own, theirs] = [ours[row]!, ray[row]!]
      console.log(`Python, ${title}: ${own.toFixed(2)} ms; Ray ${theirs.toFixed(2)} ms; ${(theirs / own).toFixed(2)} times Ray's speed`)
    }
  } finally {
    network.close()
  }
}
