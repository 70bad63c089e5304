import type { Entry } from '../../../files/projects/index.ts'
import type { Score } from '../../../jobs/records.ts'
import { fileValueOf, parseFileMetric, printedValueOf } from '../score.ts'
import type { ScriptSpec } from '../types.ts'

/** Finds the value that a job's specification names as its score, for the job's status. A value that is not finite is no score. */
export class ScoreWatch {
  /** The last value that the script has printed on this worker. */
  printed: Score | undefined
  readonly #wanted: ScriptSpec['score']
  readonly #inFile: ReturnType<typeof parseFileMetric>
  readonly #valueIn: ReturnType<typeof printedValueOf> | undefined

  constructor(wanted: ScriptSpec['score']) {
    this.#wanted = wanted
    this.#inFile = wanted && parseFileMetric(wanted.name)
    this.#valueIn = wanted && !this.#inFile ? printedValueOf(wanted.name) : undefined
  }

  notePrinted(line: string): void {
    const value = this.#valueIn?.(line)
    if (value !== undefined) this.printed = this.#scoreOf(value)
  }

  /** @param saved - the entries of the script's last snapshot */
  final(cwd: string, saved: readonly Pick<Entry, 'path'>[]): Score | undefined {
    if (this.#inFile === undefined) return this.printed
    const written = saved.flatMap(({ path }) => /^project\/(.+)/s.exec(path)?.[1] ?? [])
    return this.#scoreOf(fileValueOf(this.#inFile, cwd, written))
  }

  #scoreOf(value: number | undefined): Score | undefined {
    return value !== undefined && Number.isFinite(value) ? { ...this.#wanted!, value, step: 0 } : undefined
  }
}
