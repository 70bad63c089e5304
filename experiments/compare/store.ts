import { createHash } from 'node:crypto'
import { existsSync, readFileSync } from 'node:fs'
import { join } from 'node:path'
import { checkFormatVersion, InvalidParametersError } from '../../common/index.ts'
import { makeFolder } from '../../mesh/state/index.ts'
import { writeAtomicallySync } from '../../system/disk/index.ts'
import { bundlesOf } from '../../training/plugins/index.ts'
import { filesOf } from './environment.ts'
import { type MetricLine, MetricsFile } from './metrics-file.ts'
import { isUnchanged } from './script-files.ts'
import type { RunResult, RunSpec } from './types.ts'
import type { Versions } from './versions.ts'

const RESULT = 'result.json'
const FORMAT_VERSION = 1

/**
 * Stores the runs and the report of a comparison. Each completed run has a folder `runs/ID/` with `metrics.jsonl` and `result.json`. The
 * result is written last and atomically, and marks the run as complete, so an interrupted comparison can resume.
 */
export class Store {
  /** The absolute path of the output folder. */
  readonly path: string
  readonly #versions: Partial<Versions>
  readonly #machine: string
  readonly #digests = new Map<string, string>()

  /**
   * @param versions - those that a stored result must have
   * @param machine - the description of the machine on which real runs are timed
   * @throws InvalidParametersError if the folder cannot be created
   */
  constructor(path: string, versions: Partial<Versions>, machine: string) {
    this.path = path
    this.#versions = versions
    this.#machine = machine
    try {
      makeFolder(join(path, 'runs'))
    } catch (error) {
      throw new InvalidParametersError(`cannot write to the output folder ${path}: ${(error as Error).message}`)
    }
  }

  /**
   * Returns the stored result of a run. It is undefined if the result is missing or unreadable, belongs to another run, was made with other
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
    return same && isUnchanged(spec, result.opened) ? { ...(result as RunResult), spec } : undefined
  }

  /** Returns a key that covers everything that {@link read} compares. */
  keyOf(spec: RunSpec): string {
    return JSON.stringify([spec.id, this.#versions, this.#filesOf(spec), spec.mode === 'real' && this.#machine])
  }

  /** Returns the path of a run's metrics file. */
  metricsOf({ id }: RunSpec): string {
    return join(this.path, 'runs', id, 'metrics.jsonl')
  }

  /** @param metrics - omitted if they were written during the run */
  write(result: RunResult, metrics?: readonly MetricLine[]): void {
    if (metrics !== undefined) {
      const file = new MetricsFile(this.metricsOf(result.spec))
      for (const line of metrics) file.add(line)
      file.end()
    }
    const files = this.#filesOf(result.spec)
    this.file(join('runs', result.spec.id, RESULT), `${JSON.stringify({ formatVersion: FORMAT_VERSION, ...result, files })}\n`)
  }

  /** Returns the digests of the files and the plug-ins that a run reads in addition to its dataset. */
  #filesOf(spec: RunSpec): string | undefined {
    const digests = filesOf(spec).map(file => this.#digestOf(file))
    for (const { code } of bundlesOf(spec)) digests.push(createHash('sha256').update(code).digest('hex'))
    return digests.length === 0 ? undefined : digests.join(' ')
  }

  /** Hashes each file only once per comparison. */
  #digestOf(file: string): string {
    let digest = this.#digests.get(file)
    if (digest === undefined) {
      // The run itself reports a missing file.
      digest = existsSync(file) ? createHash('sha256').update(readFileSync(file)).digest('hex') : 'missing'
      this.#digests.set(file, digest)
    }
    return digest
  }

  /** Atomically writes a file in the output folder. */
  file(name: string, content: string | Uint8Array): void {
    writeAtomicallySync(join(this.path, name), [content], { flush: 'nothing' })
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
