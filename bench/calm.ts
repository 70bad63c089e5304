// `npm run bench -- calm [--seconds N]` starts five node processes on loopback. Two of them have a trainer each, and train LeNet with
// allreduce on all cores. It reports false suspicions and the event-loop delays of the nodes and trainers.
import { type ChildProcess, fork } from 'node:child_process'
import { mkdtempSync, rmSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { parseArgs } from 'node:util'
import { startNode } from '../node/index.ts'
import type { NodeStatus } from '../node/service-types.ts'
import { defaults } from '../test/processes/embedded.ts'

const NODES = 5
const TRAINERS = 2
/** The interval between membership checks, in milliseconds. */
const LOOK = 250

const spec = {
  ...defaults,
  data: 'digits?train=12000&test=1000',
  trainers: TRAINERS,
  epochs: 100_000,
  batch: 32,
  lr: 0.01,
  wait: true,
  logEvery: 100
}

interface NodeReport {
  invite: string
  suspected: number
  status: NodeStatus
}

async function node(stateDir: string, invite: string, cpus: number): Promise<void> {
  const own = await startNode({ stateDir, invite, cpus, gpus: 0, listen: ['/ip4/127.0.0.1/tcp/0'], mdns: false })
  let suspected = 0
  setInterval(async () => {
    const { members } = await own.status()
    if (members.length === NODES && members.some(m => m.state !== 'alive')) suspected++
  }, LOOK)
  process.on('disconnect', () => process.exit(0))
  process.on('message', async (request: 'tell' | 'train' | 'stop') => {
    if (request === 'train') await own.submit(spec)
    if (request === 'stop') for (const { job } of await own.jobs()) await own.stop(job)
    process.send!({ invite: await own.invite({ ttl: 3_600_000 }), suspected, status: await own.status() } satisfies NodeReport)
  })
  process.send!({ invite: await own.invite({ ttl: 3_600_000 }), suspected, status: await own.status() } satisfies NodeReport)
}

const answer = (child: ChildProcess) => new Promise<NodeReport>(resolve => child.once('message', reports => resolve(reports as NodeReport)))

async function ask(child: ChildProcess, request: string): Promise<NodeReport> {
  const reports = answer(child)
  child.send(request)
  return await reports
}

async function main(seconds: number): Promise<void> {
  const folder = mkdtempSync(join(tmpdir(), 'gradmesh-calm-'))
  const children: ChildProcess[] = []
  try {
    let invite = ''
    for (let i = 0; i < NODES; i++) {
      const cpus = i < TRAINERS ? 1 : 0
      const child = fork(import.meta.filename, ['--node', join(folder, String(i)), '--invite', invite, '--cpus', String(cpus)])
      children.push(child)
      invite = (await answer(child)).invite
    }
    const [first] = children as [ChildProcess]
    await ask(first, 'train')
    await new Promise(resolve => setTimeout(resolve, seconds * 1000))
    const reports = await Promise.all(children.map(child => ask(child, 'tell')))
    const job = reports[0]!.status.jobs[0]!
    console.log(`${seconds} s, ${job.step} steps, generation ${job.generation}; checks in which each node saw a peer as suspect or dead:`)
    console.log(reports.map(t => t.suspected).join(' '))
    const row = (name: string, { p50, p99, max }: { p50: number; p99: number; max: number }) =>
      console.log(`${name.padEnd(28)} p50 ${p50.toFixed(1)} ms, p99 ${p99.toFixed(1)} ms, longest ${max.toFixed(0)} ms`)
    for (const [i, { status }] of reports.entries()) {
      row(`node ${i}`, status.eventLoopDelay)
      for (const trainer of status.trainers)
        if (trainer.eventLoopDelay !== undefined) row(`  its trainer's main thread`, trainer.eventLoopDelay)
    }
    await ask(first, 'stop')
  } finally {
    for (const child of children) child.kill('SIGKILL')
    rmSync(folder, { recursive: true, force: true, maxRetries: 10 })
  }
}

const { values } = parseArgs({
  options: {
    node: { type: 'string' },
    invite: { type: 'string', default: '' },
    cpus: { type: 'string', default: '0' },
    seconds: { type: 'string', default: '600' }
  }
})
if (values.node !== undefined) await node(values.node, values.invite, Number(values.cpus))
else await main(Number(values.seconds))
