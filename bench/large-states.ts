/**
 * Trains a model of many parameters and little computation on separate hosts, with one strategy of each family.
 *
 *   npm run bench -- large-states [--millions 100] [--hosts 2] [--rounds 4] [--variants allreduce,gossip,diloco,async-diloco]
 *   npm run bench -- large-states --millions 50 --rounds 8 --variants gloo,diloco
 *
 * It prints the longest delay of any event loop, and the highest proportional set size of all processes of a host. The variant `gloo` is
 * DiLoCo in plain PyTorch. With it, the time of a round is measured instead, because reading the memory slows the trainers down.
 *
 * It needs root, iproute2, nftables and PyTorch.
 */
import { execFileSync } from 'node:child_process'
import { readFile } from 'node:fs/promises'
import { setTimeout } from 'node:timers/promises'
import { parseArgs } from 'node:util'
import { type Host, type HostNode, Network, networkUnavailable, startMesh } from '../test/hosts/index.ts'
import { findPython } from '../test/interop/support/programs.ts'

const SAMPLING_INTERVAL_MS = 1000
const IN_PROJECT = { cwd: 'project' }

const { values } = parseArgs({
  options: {
    millions: { type: 'string', default: '100' },
    hosts: { type: 'string', default: '2' },
    rounds: { type: 'string', default: '4' },
    variants: { type: 'string', default: 'allreduce,gossip,diloco,async-diloco' }
  }
})
const variants = values.variants.split(',')
const args = `${values.millions} ${values.rounds}`

async function bytesOf({ namespace }: Host): Promise<number> {
  const pids = execFileSync('ip', ['netns', 'pids', namespace], { encoding: 'utf8' }).match(/\d+/g) ?? []
  // A process may have ended since the listing.
  const texts = await Promise.all(pids.map(pid => readFile(`/proc/${pid}/smaps_rollup`, 'utf8').catch(() => '')))
  return texts.reduce((sum, text) => sum + 1024 * Number(/^Pss:\s+(\d+)/m.exec(text)?.[1] ?? 0), 0)
}

async function delayOf({ client }: HostNode): Promise<number> {
  const delays = JSON.stringify(await client.status()).matchAll(/"eventLoopDelay":\{[^}]*"max":([\d.]+)/g)
  return Math.max(...Array.from(delays, ([, ms]) => Number(ms)))
}

/** Returns the output of the first host. */
async function train(variant: string, hosts: Host[]): Promise<string> {
  if (variant !== 'gloo') {
    const options = variant.includes('diloco') ? '--strategy-option h=3' : ''
    return await hosts[0].output(`mesh train train.py --trainers ${hosts.length} --strategy ${variant} ${options} -- ${args}`, IN_PROJECT)
  }
  const torchrun = `WITH_GLOO=1 python -m torch.distributed.run --nnodes 2 --master-addr ${hosts[0].address}`
  const outputs = hosts.map((host, rank) => host.output(`env ${torchrun} --node-rank ${rank} train.py ${args}`, IN_PROJECT))
  return (await Promise.all(outputs))[0]
}

function medianRoundSeconds(output: string): number {
  const times = Array.from(output.matchAll(/round at ([\d.]+)/g), ([, time]) => Number(time))
  const rounds = times.slice(1).map((time, i) => time - times[i])
  return rounds.sort((a, b) => a - b)[rounds.length >> 1]
}

async function watch(nodes: HostNode[], training: Promise<string>): Promise<{ bytes: number; delayMs: number; inJobMs: number }> {
  const peak = { bytes: 0, delayMs: 0, inJobMs: 0 }
  while ((await Promise.race([training, setTimeout(SAMPLING_INTERVAL_MS)])) === undefined) {
    for (const node of nodes) {
      peak.bytes = Math.max(peak.bytes, (await bytesOf(node.host)) / 1e6 / Number(values.millions))
      peak.delayMs = Math.max(peak.delayMs, await delayOf(node))
    }
    if ((await nodes[0].client.jobs())[0]?.finished === undefined) peak.inJobMs = peak.delayMs
  }
  return peak
}

const { path: python, skip } = findPython('torch')
const obstacle = skip || networkUnavailable()
if (obstacle) throw new Error(obstacle)
let baseline: number | undefined
for (const variant of variants) {
  const network = new Network(undefined, { python, env: { OMP_NUM_THREADS: '1' } })
  try {
    const hosts = Array.from({ length: Number(values.hosts) }, (_, i) => network.addHost(`host${i}`, { megabits: 10_000 }))
    for (const host of hosts) host.write({ project: new URL('large-states', import.meta.url) })
    const nodes = variant === 'gloo' ? [] : await startMesh(hosts, ['--python'])
    if (variants.includes('gloo')) {
      const seconds = medianRoundSeconds(await train(variant, hosts))
      baseline ??= seconds
      console.log(`${variant}: a round takes ${seconds.toFixed(2)} s, at ${(baseline / seconds).toFixed(2)} of the speed of ${variants[0]}`)
    } else {
      const { bytes, delayMs, inJobMs } = await watch(nodes, train(variant, hosts))
      baseline ??= bytes
      const memory = `${bytes.toFixed(1)} bytes per parameter, ${(bytes - baseline).toFixed(1)} more than ${variants[0]}`
      console.log(`${variant}: ${memory}; the longest delay is ${inJobMs.toFixed(0)} ms in the job, and ${delayMs.toFixed(0)} ms in all`)
    }
  } finally {
    network.close()
  }
}
