// Compares calls from one host to actors on another with Ray's. The hosts are network namespaces of this machine.
import { randomBytes } from 'node:crypto'
import { join } from 'node:path'
import { type Host, Network, networkUnavailable } from '../../test/hosts/index.ts'

const ROWS = { small: 'a call with 100 bytes', large: '100 MB each way', mapped: '10,000 mapped calls', cold: 'a cold start' }
const RAY_PORT = 6379

type Times = Partial<Record<keyof typeof ROWS | 'largeCpu', number>>

function resultOf<T>(output: string): T {
  return JSON.parse(output.split('\n').findLast(line => line.startsWith('{'))!)
}

async function withGradmesh(caller: Host, server: Host): Promise<Record<string, Times>> {
  const program = ['node', join(import.meta.dirname, 'with-gradmesh.ts')]
  const [, invite] = await server.start([...program, 'serve']).waitFor(/^invite (\S+)\n/m)
  const output = await caller.output(program, { env: { GRADMESH_INVITE: invite! } })
  server.signal('SIGKILL')
  return resultOf(output)
}

async function withRay(caller: Host, server: Host, python: string): Promise<Times> {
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
  return resultOf(await caller.output([python, join(import.meta.dirname, 'with_ray.py'), head, caller.address], { env }))
}

/** @param python - an interpreter with Ray and NumPy. Without it, only gradmesh is measured. */
export async function besideRay(python: string | undefined): Promise<void> {
  const problem = networkUnavailable()
  if (problem !== undefined) return console.log(`skipped the calls between hosts: ${problem}`)
  if (python === undefined) console.log('to compare with Ray, pass --ray PYTHON')
  const network = new Network(undefined, { python })
  try {
    const [caller, server] = [network.addHost('caller'), network.addHost('server')]
    const ours = await withGradmesh(caller, server)
    const rayFailed = (error: Error): Times => {
      console.log(`Ray has failed: ${error.message}`)
      return {}
    }
    const ray = python === undefined ? {} : await withRay(caller, server, python).catch(rayFailed)
    for (const [kind, times] of Object.entries(ours)) {
      for (const [row, title] of Object.entries(ROWS) as [keyof Times, string][]) {
        const [own, theirs] = [times[row], ray[row]]
        if (own === undefined) continue
        const comparison = theirs === undefined ? '' : `; Ray ${theirs.toFixed(2)} ms; ${(theirs / own).toFixed(2)} times Ray's speed`
        console.log(`${kind} actor, ${title}: ${own.toFixed(2)} ms${comparison}`)
      }
      console.log(`${kind} actor, ${ROWS.large}: ${(times.largeCpu! / 1000).toFixed(2)} CPU seconds on both hosts`)
    }
  } finally {
    network.close()
  }
}
