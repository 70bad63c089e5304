// Unpacks the state folders and run folders that the releases wrote. write-fixture.sh describes their contents.
import { execFileSync } from 'node:child_process'
import { once } from 'node:events'
import { readFileSync } from 'node:fs'
import { join } from 'node:path'
import type { Test } from 'tap'
import { Cluster, type ClusterNode, jsonLines } from '../processes/cluster.ts'

const DAY_MS = 86_400_000

/** Returns a cluster without nodes whose folder holds what `release` wrote. */
export async function unpack(t: Test, release: string): Promise<Cluster> {
  const cluster = await Cluster.create(t)
  execFileSync('tar', ['--no-same-owner', '-xzf', join(import.meta.dirname, `release-${release}.tar.gz`), '-C', cluster.folder])
  return cluster
}

/** Starts a stored node with its clock set to a day after the fixture was written, because job records expire. */
export async function startNode(cluster: Cluster, folder = 'state/gradmesh/node', flags: string[] = []): Promise<ClusterNode> {
  const offset = Number(readFileSync(join(cluster.folder, 'written-at'), 'utf8')) + DAY_MS - Date.now()
  const clock = `--import=data:text/javascript,const%20now=Date.now;Date.now=()=>now()+(${offset})`
  return await cluster.join(folder, flags, { address: '127.0.0.1', enter: [], env: { NODE_OPTIONS: clock } })
}

/** Runs the `mesh` command and returns the JSON lines that it printed. */
export async function mesh(cluster: Cluster, ...args: string[]): Promise<any[]> {
  const { child, output } = cluster.command([...args, '--json'])
  const [code] = await once(child, 'close')
  if (code !== 0) throw new Error(`mesh ${args.join(' ')} exited with ${code}: ${output()}`)
  return jsonLines(output())
}

/** Resumes a stored run in its second epoch of 400 samples, and checks that it continues where it ended. */
export async function assertResumes(t: Test, cluster: Cluster, name: string, flags: string[] = []): Promise<void> {
  const run = join(cluster.folder, 'runs', name)
  const before = readFileSync(join(run, 'metrics.jsonl'), 'utf8')
  const events = await mesh(cluster, 'train', '--resume', run, '--epochs', '2', ...flags)
  t.match(events.at(-1), { type: 'result', state: 'done' })
  t.match(events.filter(event => event.type === 'epoch').at(-1), { epoch: 1, committed: 400 }, 'the second epoch counts every sample once')
  t.ok(
    events.every(event => event.type !== 'metrics' || event.epoch === 1),
    'the first epoch is not trained again'
  )
  t.ok(readFileSync(join(run, 'metrics.jsonl'), 'utf8').startsWith(before), 'the earlier metrics are kept')
}
