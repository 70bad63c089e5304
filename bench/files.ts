/**
 * Measures how files travel between two hosts, next to a plain TCP copy on the same link.
 *
 *   npm run bench -- files [--only speed|results|training] [--repeats 3] [--megabytes 1000]
 *
 * `speed` times the replication of a checkpoint at 1 Gbit/s, until it is verified and on the disk. `training` runs a script at 100 Mbit/s,
 * whose link is idle for half of each step. Its state is copied in turn as the script's own file, over plain TCP, and as gradmesh's
 * checkpoint. The steps that overlap each kind of copy are compared with the others, and the jobs' folders are measured five times a second.
 * The first step of a copy also includes the time to write and hash the file, except with plain TCP.
 * `results` times a job that writes 1 MB as 2, 2,000 and 20,000 files, until they are in the project.
 *
 * It needs root, iproute2, nftables, and a Python with PyTorch in GRADMESH_PYTHON.
 */
import { existsSync, lstatSync, readdirSync } from 'node:fs'
import { join } from 'node:path'
import { setTimeout as sleep } from 'node:timers/promises'
import { parseArgs } from 'node:util'
import { type Command, type HostNode, Network, networkUnavailable, startMesh } from '../test/hosts/index.ts'

/** The parameters of bench/files/train.py and the two moments of AdamW. */
const STATE_BYTES = 3 * 4 * 2e6
/** A copy starts after every this many steps. The three kinds make a cycle. */
const STEPS_PER_COPY = 6
const KINDS = ["gradmesh's checkpoint", "the script's file", 'plain TCP']
const CYCLE = KINDS.length * STEPS_PER_COPY
const WARM_UP_STEPS = 3
const POLL_MS = 20

/** Times are in seconds since 1970. */
interface Period {
  from: number
  to: number
}

const { values } = parseArgs({
  options: { only: { type: 'string' }, repeats: { type: 'string', default: '3' }, megabytes: { type: 'string', default: '1000' } }
})
const repeats = Number(values.repeats)
const seconds = ({ from, to }: Period) => to - from
const mean = (numbers: number[]) => numbers.reduce((sum, number) => sum + number, 0) / numbers.length
const median = (numbers: number[]) => numbers.toSorted((a, b) => a - b)[numbers.length >> 1]!

function pathsIn(folder: string): string[] {
  try {
    return readdirSync(folder).map(name => join(folder, name))
  } catch {
    // The node has not created the folder yet, or has just deleted it.
    return []
  }
}

/** Returns the bytes of the files below a path. Hard links count once. */
function bytesBelow(path: string, seen = new Set<number>()): number {
  const stats = lstatSync(path, { throwIfNoEntry: false })
  if (stats === undefined || seen.has(stats.ino)) return 0
  seen.add(stats.ino)
  return stats.isDirectory() ? pathsIn(path).reduce((sum, inner) => sum + bytesBelow(inner, seen), 0) : stats.size
}

/** Returns when the nodes had a partial file that grew beyond a megabyte, while a command ran. */
async function watchCopies(nodes: HostNode[], command: Command): Promise<Period[]> {
  const copies = new Map<string, Period & { bytes: number }>()
  while (command.child.exitCode === null && command.child.signalCode === null) {
    const now = Date.now() / 1000
    const jobs = nodes.flatMap(({ stateDir }) => pathsIn(join(stateDir, 'jobs')))
    for (const path of jobs.flatMap(job => pathsIn(join(job, '.partial')))) {
      const { from = now, bytes = 0 } = copies.get(path) ?? {}
      copies.set(path, { from, to: now + POLL_MS / 1000, bytes: Math.max(bytes, bytesBelow(path)) })
    }
    await sleep(POLL_MS)
  }
  const { code, text } = await command.ended
  if (code !== 0) throw new Error(`the job has failed:\n${text}`)
  return [...copies.values()].filter(copy => copy.bytes > 1e6)
}

async function copyOverTcp([source, target]: HostNode[], bytes: number): Promise<Period> {
  await source!.host.output(`truncate --size ${bytes} /tmp/file`)
  const [from, to] = (await target!.host.output(`python project/tcp_copy.py fetch ${source!.host.address}`)).split(' ').map(Number)
  return { from: from!, to: to! }
}

async function speed(nodes: HostNode[]): Promise<void> {
  const megabytes = Number(values.megabytes)
  const own: number[] = []
  const plain: number[] = []
  for (let run = 0; run < repeats; run++) {
    const job = nodes[0]!.host.start(`mesh run --nnodes 1 write.py ${megabytes}`, { cwd: 'project' })
    const [copy] = await watchCopies(nodes, job)
    own.push((8 * megabytes) / seconds(copy!))
    plain.push((8 * megabytes) / seconds(await copyOverTcp(nodes, megabytes * 1e6)))
  }
  console.log(`Mbit/s on a link of 1000: gradmesh ${own.map(Math.round).join(', ')}; plain TCP ${plain.map(Math.round).join(', ')}`)
  console.log(`ratio of the medians: ${(median(own) / median(plain)).toFixed(2)}`)
}

async function results([submitter]: HostNode[]): Promise<void> {
  const { host } = submitter!
  let few: number | undefined
  for (const count of [2, 2000, 20_000]) {
    const times: number[] = []
    for (let run = 0; run < repeats; run++) {
      const cwd = `results-${count}-${run}`
      host.write({ [`${cwd}/small_files.py`]: new URL('files/small_files.py', import.meta.url) })
      const started = performance.now()
      await host.output(`mesh run small_files.py -- out ${count}`, { cwd })
      times.push((performance.now() - started) / 1000)
      if (readdirSync(host.path(`${cwd}/out`)).length !== count) throw new Error(`not all of the ${count} files have come back`)
    }
    few ??= median(times)
    console.log(`${count} files: ${median(times).toFixed(1)} s, ${(median(times) / few).toFixed(2)} times as long as 2 files`)
  }
}

async function training(nodes: HostNode[]): Promise<void> {
  const { host } = nodes[0]!
  const count = repeats * CYCLE + STEPS_PER_COPY - 1
  const command = `mesh train --trainers 2 --checkpoint-every ${CYCLE} train.py -- ${count} ${CYCLE} ${STEPS_PER_COPY}`
  const stepEnds = () => (existsSync(host.path('/tmp/.steps.log')) ? host.read('/tmp/.steps.log').trim().split('\n').map(Number) : [])
  const plain: Promise<Period>[] = []
  const disk: number[] = []
  const timer = setInterval(() => {
    const step = stepEnds().length
    if (step >= plain.length * CYCLE + 2 * STEPS_PER_COPY) plain.push(copyOverTcp(nodes, STATE_BYTES))
    if (step > CYCLE && step < count) disk.push(Math.max(...nodes.map(node => bytesBelow(join(node.stateDir, 'jobs')))) / STATE_BYTES)
  }, 200)
  const own = await watchCopies(nodes, host.start(command, { cwd: 'project' })).finally(() => clearInterval(timer))
  const ends = stepEnds()
  reportSteps(
    ends,
    [...own, ...(await Promise.all(plain))].filter(({ from }) => from > ends[WARM_UP_STEPS]! && from < ends.at(-1)!)
  )
  console.log(`the fuller node holds ${median(disk).toFixed(2)} times the state, and at most ${Math.max(...disk).toFixed(2)} times`)
}

function reportSteps(ends: number[], copies: Period[]): void {
  const steps = ends.map((to, index) => ({ from: ends[index - 1]!, to })).slice(WARM_UP_STEPS)
  const overlaps = (step: Period, periods: Period[]) => periods.some(({ from, to }) => from < step.to && to > step.from)
  const usual = mean(steps.filter(step => !overlaps(step, copies)).map(seconds))
  console.log(`a step without a copy takes ${usual.toFixed(2)} s`)
  const kindOf = ({ from }: Period) => KINDS[Math.round(ends.filter(end => end <= from).length / STEPS_PER_COPY) % KINDS.length]
  for (const [kind, periods] of Map.groupBy(copies, kindOf)) {
    const ratios = steps.filter(step => overlaps(step, periods)).map(step => seconds(step) / usual)
    const slowdown = `${ratios.length} steps took ${mean(ratios).toFixed(2)} times as long, at most ${Math.max(...ratios).toFixed(2)}`
    console.log(`${kind}: ${periods.length} copies of ${mean(periods.map(seconds)).toFixed(1)} s; ${slowdown}`)
    for (const period of periods) {
      const own = steps.filter(step => overlaps(step, [period]))
      console.log(`  ${own.map(step => (seconds(step) / usual).toFixed(2)).join(' ')}`)
    }
  }
}

const unavailable = networkUnavailable()
if (unavailable) throw new Error(unavailable)
for (const [measure, megabits] of [
  [speed, 1000],
  [results, 1000],
  [training, 100]
] as const) {
  if (values.only !== undefined && values.only !== measure.name) continue
  const network = new Network(undefined, { python: process.env.GRADMESH_PYTHON ?? 'python3' })
  try {
    const hosts = ['a', 'b'].map(name => network.addHost(name, { megabits }))
    for (const host of hosts) host.write({ project: new URL('files', import.meta.url) })
    await hosts[0]!.start('python project/tcp_copy.py serve /tmp/file').waitFor(/listening/)
    await measure(await startMesh(hosts, ['--python']))
  } finally {
    await network.close()
  }
}
