/** Helps the tests that run fixtures/attach/saves_each_epoch.py. */
import { hash } from 'node:crypto'
import { globSync, readFileSync } from 'node:fs'
import { fileURLToPath } from 'node:url'
import type { Host } from '../../hosts/index.ts'

export const SAVES_EACH_EPOCH = new URL('../fixtures/attach/saves_each_epoch.py', import.meta.url)
const PYTHON_PACKAGES = fileURLToPath(new URL('../../../python', import.meta.url))
export const WEIGHT_BYTES = 4 * 2048 * 2100

/** Returns the hashes of the script's results below a folder of a host, by their names. */
export function resultsIn(host: Host, folder: string): Record<string, string> {
  const names = globSync('out/*.bin', { cwd: host.path(folder) }).sort()
  return Object.fromEntries(names.map(name => [name, hash('sha256', readFileSync(host.path(`${folder}/${name}`)))]))
}

/** Returns the results that plain Python leaves. */
export async function plainResults(host: Host, python: string, epochs: number, seed: number): Promise<Record<string, string>> {
  const cwd = `plain-${epochs}-${seed}`
  host.write({ [`${cwd}/train.py`]: SAVES_EACH_EPOCH })
  await host.output([python, 'train.py', String(epochs), String(seed)], { cwd, env: { PYTHONPATH: PYTHON_PACKAGES } })
  return resultsIn(host, cwd)
}

/** Whether the last tensor of a safetensors file has the bytes of one of the script's checkpoints. */
export function hasWeights(file: string, digest: string): boolean {
  return hash('sha256', readFileSync(file).subarray(-WEIGHT_BYTES)) === digest
}
