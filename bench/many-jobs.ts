/**
 * Runs many small jobs on two nodes, and shows whether the nodes' memory, file descriptors and state folders grow.
 *
 *   npm run bench -- many-jobs [--jobs 2000] [--every 200]
 *
 * Each job trains for two steps, and its model is downloaded, so that the default retention rule keeps the latest 200 jobs. Each figure
 * is that of the node with the higher one, and its ratio is to the first row. It needs Linux.
 */
import { execFileSync } from 'node:child_process'
import { readdirSync, readFileSync } from 'node:fs'
import { join } from 'node:path'
import { buffer } from 'node:stream/consumers'
import { parseArgs } from 'node:util'
import { Cluster, type ClusterNode, spec, Watch } from '../test/processes/cluster.ts'

const { values } = parseArgs({ options: { jobs: { type: 'string', default: '2000' }, every: { type: 'string', default: '200' } } })
const [jobs, every] = [Number(values.jobs), Number(values.every)]
const SMALL = spec({ data: 'digits?train=16&test=8', epochs: 1, trainers: 1, wait: true })

async function runJobs({ client }: ClusterNode, count: number): Promise<void> {
  for (let i = 0; i < count; i++) {
    const { job } = await client.submit(SMALL)
    await new Watch(client, job).over
    const { state, message } = await client.job(job)
    if (state !== 'done') throw new Error(`job ${job} is ${state}: ${message}`)
    await buffer(client.file(job, 'model.onnx'))
  }
}

/** Returns a node's resident memory in MiB, its open descriptors, and the size of its state folder in MiB. */
function usageOf({ process: { pid }, name }: ClusterNode, folder: string): number[] {
  const resident = Number(/VmRSS:\s+(\d+)/.exec(readFileSync(`/proc/${pid}/status`, 'utf8'))![1])
  const disk = Number.parseInt(execFileSync('du', ['-sk', join(folder, name)], { encoding: 'utf8' }), 10)
  return [resident / 1024, readdirSync(`/proc/${pid}/fd`).length, disk / 1024]
}

const cluster = await Cluster.create({ teardown() {} }, { fullSpeed: true })
try {
  const nodes = [await cluster.join('first'), await cluster.join('second')]
  await cluster.members(nodes.length)
  console.log('| jobs | memory, MiB | descriptors | disk, MiB | seconds per job |\n| --- | --- | --- | --- | --- |')
  let first: number[] | undefined
  for (let done = every; done <= jobs; done += every) {
    const started = performance.now()
    await Promise.all(nodes.map((node, i) => runJobs(node, Math.floor((every + i) / nodes.length))))
    const seconds = (performance.now() - started) / 1000 / every
    const usages = nodes.map(node => usageOf(node, cluster.folder))
    const highest = usages[0].map((_, i) => Math.max(...usages.map(usage => usage[i])))
    first ??= highest
    const cells = highest.map((value, i) => `${value.toFixed(0)} (${(value / first![i]).toFixed(2)})`)
    console.log(`| ${done} | ${cells.join(' | ')} | ${seconds.toFixed(2)} |`)
  }
} finally {
  await cluster.close()
}
