import { createHash } from 'node:crypto'
import { existsSync, readFileSync, renameSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { checkFormatVersion, InvalidParametersError } from '../../common/index.ts'
import { makeFolder } from '../../mesh/state/index.ts'
import { filesOf } from './environment.ts'
import { type MetricLine, MetricsFile } from './metrics-file.ts'
import type { RunResult, RunSpec } from './types.ts'
import type { Versions } from './versions.ts'

const RESULT = 'result.json'
const FORMAT_VERSION = 1

/**
 * The folder of a comparison: `runs/ID/` with `result.json` and `metrics.jsonl` for each run that is done. A run is done when its
 * result is there, which appears whole or not at all; so a comparison begun again goes on where it was interrupted.
 */
export class Store {
  /** Absolute. */
  readonly path: string
  readonly #versions: Versions
  readonly #machine: string
  readonly #digests = new Map<string, string>()

  /**
   * @param machine - what real runs are timed on
   * @throws InvalidParametersError when the folder cannot be made or written
   */
  constructor(path: string, versions: Versions, machine: string) {
    this.path = path
    this.#versions = versions
    this.#machine = machine
    try {
      makeFolder(join(path, 'runs'))
    } catch (error) {
      throw new InvalidParametersError(`the folder ${path} cannot be written: ${(error as Error).message}`)
    }
  }

  /**
   * The result of a run that was done before. It is undefined if the stored one is unreadable, belongs to another run, was made with other
   * versions or files, or was timed on another machine.
   *
   * @throws MalformedError if a newer release stored it, since running it again would overwrite it
   */
  read(spec: RunSpec): RunResult | undefined {
    const path = join(this.path, 'runs', spec.id, RESULT)
    const { formatVersion, ...stored } = readObject(path)
    checkFormatVersion(path, formatVersion, FORMAT_VERSION)
    const result = stored as Partial<RunResult>
    const versions = Object.entries(this.#versions).every(([name, version]) => result.versions?.[name as keyof Versions] === version)
    const timed = spec.mode === 'simulated' || result.machine === this.#machine
    const same = result.spec?.id === spec.id && Array.isArray(result.points) && result.files === this.#filesOf(spec) && versions && timed
    // The same run may be requested for another purpose, as when the given rate is also the tuned one.
    return same ? { ...(result as RunResult), spec } : undefined
  }

  /** The file of a run's metrics. */
  metricsOf({ id }: RunSpec): string {
    return join(this.path, 'runs', id, 'metrics.jsonl')
  }

  /** @param metrics - absent where they were written while the run went on */
  write(result: RunResult, metrics?: readonly MetricLine[]): void {
    if (metrics !== undefined) {
      const file = new MetricsFile(this.metricsOf(result.spec))
      for (const line of metrics) file.add(line)
      file.end()
    }
    const files = this.#filesOf(result.spec)
    this.file(join('runs', result.spec.id, RESULT), `${JSON.stringify({ formatVersion: FORMAT_VERSION, ...result, files })}\n`)
  }

  /** Digests of the files that a run reads besides its data. */
  #filesOf(spec: RunSpec): string | undefined {
    const digests = filesOf(spec).map(file => this.#digestOf(file))
    return digests.length === 0 ? undefined : digests.join(' ')
  }

  /** A comparison reads each file once. */
  #digestOf(file: string): string {
    let digest = this.#digests.get(file)
    if (digest === undefined) {
      // one that is missing fails the run, with its name
      digest = existsSync(file) ? createHash('sha256').update(readFileSync(file)).digest('hex') : 'missing'
      this.#digests.set(file, digest)
    }
    return digest
  }

  /** Writes a file below the folder, whole or not at all. */
  file(name: string, content: string | Uint8Array): void {
    const path = join(this.path, name)
    const temporary = `${path}.${process.pid}.tmp`
    writeFileSync(temporary, content)
    renameSync(temporary, path)
  }
}

/** The JSON object in a file. A file that is missing or damaged gives an empty object, so that its run is done again. */
function readObject(path: string): Record<string, unknown> {
  try {
    return { ...JSON.parse(readFileSync(path, 'utf8')) }
  } catch {
    return {}
  }
}
