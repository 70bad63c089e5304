import { execFile } from 'node:child_process'
import { mkdirSync, readFileSync } from 'node:fs'
import { join } from 'node:path'
import { fileURLToPath } from 'node:url'
import { promisify } from 'node:util'
import { type Cluster, ended } from '../../processes/cluster.ts'

export const script = (name: string) => fileURLToPath(new URL(name, import.meta.url))

/** Runs a command in the scripts' folder, so that only this folder travels with a job. */
export async function mesh(cluster: Cluster, args: string[]) {
  const { child, output } = cluster.command(args, {}, ['env', '-C', script('.')])
  await ended(child)
  return { code: child.exitCode, output: output() }
}

/** Runs a script under plain Python, with `folder` as its working directory. */
export async function runAlone(python: string, folder: string, args: string[]): Promise<string> {
  mkdirSync(folder, { recursive: true })
  const env = { ...process.env, PYTHONPATH: script('../../../python'), PYTHONDONTWRITEBYTECODE: '1', OMP_NUM_THREADS: '1' }
  await promisify(execFile)(python, args, { cwd: folder, env })
  return folder
}

/** Returns the largest difference between the numbers that two runs of a script have written. Each is a run's folder or the file. */
export function distance(first: string, second: string): number {
  const paths = [first, second].map(path => (path.endsWith('.json') ? path : join(path, 'output/values.json')))
  const [a, b] = paths.map((path): number[] => JSON.parse(readFileSync(path, 'utf8')))
  return a!.length === b!.length ? Math.max(...a!.map((value, i) => Math.abs(value - b![i]!))) : Number.POSITIVE_INFINITY
}

/** Returns how far the result of one_cycle.py is from the line that its data follows. */
export function errorOfLine(run: string): number {
  const values: number[] = JSON.parse(readFileSync(join(run, 'output/values.json'), 'utf8'))
  return Math.max(...[2, -3, 1].map((value, i) => Math.abs(value - values[i]!)))
}
