// Unpacks the state folders and run folders that the releases wrote. write-fixture.sh describes their contents.
import { execFileSync } from 'node:child_process'
import { once } from 'node:events'
import { readFileSync } from 'node:fs'
import { join } from 'node:path'
import type { Test } from 'tap'
import { readAnySafetensors } from '../../training/checkpoint/safetensors.ts'
import { Cluster, type ClusterNode, jsonLines } from '../processes/cluster.ts'

const DAY_MS = 86_400_000

const RELEASES = ['0.1.0', '0.2.0', '0.3.0', '0.4.0', '0.5.0', '0.6.0', '0.7.0', '0.8.0', '0.9.0']

/** Returns the releases that have a fixture, from this one on. */
export const releasesFrom = (first: string): string[] => RELEASES.slice(RELEASES.indexOf(first))

/** Returns a cluster without nodes whose folder holds what `release` wrote. write-translated.sh describes the second kind of archive. */
export async function unpack(t: Test, release: string, kind: 'release' | 'translated' = 'release'): Promise<Cluster> {
  const cluster = await Cluster.create(t)
  execFileSync('tar', ['--no-same-owner', '-xzf', join(import.meta.dirname, `${kind}-${release}.tar.gz`), '-C', cluster.folder])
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

/** Checks that two safetensors files have the same tensors. The values of another processor may differ by rounding. */
export async function assertSameTensors(t: Test, path: string, releasedPath: string): Promise<void> {
  const found = await readAnySafetensors(path)
  const released = await readAnySafetensors(releasedPath)
  t.same([...found.keys()].sort(), [...released.keys()].sort())
  let difference = 0
  for (const [key, { data = [] }] of released)
    for (const [i, value] of data.entries()) difference = Math.max(difference, Math.abs(value - found.get(key)!.data![i]))
  t.ok(difference < 1e-5, `the values differ by ${difference}`)
}
