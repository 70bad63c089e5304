import { execFile } from 'node:child_process'
import { copyFileSync, mkdirSync, readFileSync, writeFileSync } from 'node:fs'
import { dirname, join } from 'node:path'
import { promisify } from 'node:util'
import type { Test } from 'tap'
import { Cluster, ended } from '../../processes/cluster.ts'

export const OUTER_RULE = join(import.meta.dirname, '../../../examples/outer_rule.py')
/** The options with which train.py computes its reference for DiLoCo. */
export const DILOCO = { h: 4, 'outer-lr': 0.7, 'outer-momentum': 0.5 }

/** Makes a project with train.py, and with a file that the script reads and then overwrites. */
export async function createProject(t: Test, python: string, scripts = ['train.py', 'hf.py', 'lit.py']) {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  const folder = join(cluster.folder, 'project')
  mkdirSync(folder)
  for (const name of scripts) copyFileSync(join(import.meta.dirname, name), join(folder, name))
  writeFileSync(join(folder, 'notes.txt'), 'mine')
  return {
    cluster,
    folder,
    read: (name: string) => readFileSync(join(folder, name), 'utf8'),
    async mesh(line: string) {
      const { child, output } = cluster.command(line.split(' '), { PATH: `${dirname(python)}:${process.env['PATH']}` }, [
        'env',
        '-C',
        folder
      ])
      await ended(child)
      return { code: child.exitCode, output: output() }
    },
    async reference(strategy: string, ...args: string[]) {
      return Number((await promisify(execFile)(python, ['train.py', '--reference', strategy, ...args], { cwd: folder })).stdout)
    }
  }
}

/** Reads a CSV file whose cells have no line breaks. */
export function rowsOf(csv: string): Record<string, string>[] {
  const [head, ...rows] = csv
    .trim()
    .split(/\r?\n/)
    .map(line => Array.from(line.matchAll(/(?:^|,)("(?:[^"]|"")*"|[^,]*)/g), ([, cell]) => cell!))
  return rows.map(row => Object.fromEntries(head!.map((name, i) => [name, row[i]!])))
}

export function isClose(t: Test, found: string | number | undefined, wanted: number, what: string): void {
  t.ok(Math.abs(Number(found) - wanted) < 1e-5, `${what}: ${found}, and ${wanted} in plain PyTorch`)
}
