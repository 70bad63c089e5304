import { appendFileSync, writeFileSync } from 'node:fs'
import { dirname } from 'node:path'
import { makeFolder } from '../../mesh/state/index.ts'
import type { Point } from './types.ts'

/** One line of `metrics.jsonl`. */
export type MetricLine =
  | { type: 'step'; time: number; trainer: string; step: number; samples: number; loss: number }
  | ({ type: 'evaluation'; worstAccuracy?: number } & Point)

/** The number of characters to buffer before writing. */
const BUFFER_CHARS = 1024 * 1024

/** Writes the metrics of a run incrementally, because a long run produces too many lines to keep in memory. */
export class MetricsFile {
  readonly #path: string
  #text = ''
  #created = false

  /** @param path - the file to write; a file left by an earlier run is overwritten */
  constructor(path: string) {
    this.#path = path
  }

  add(line: MetricLine): void {
    this.#text += `${JSON.stringify(line)}\n`
    if (this.#text.length >= BUFFER_CHARS) this.#write()
  }

  end(): void {
    if (this.#text !== '' || !this.#created) this.#write()
  }

  #write(): void {
    if (this.#created) appendFileSync(this.#path, this.#text)
    else {
      makeFolder(dirname(this.#path))
      writeFileSync(this.#path, this.#text)
    }
    this.#created = true
    this.#text = ''
  }
}
