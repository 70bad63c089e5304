import { appendFileSync, writeFileSync } from 'node:fs'
import { dirname } from 'node:path'
import { makeFolder } from '../../mesh/state/index.ts'
import type { Point } from './types.ts'

/** A line of a run's metrics. */
export type MetricLine =
  | { type: 'step'; time: number; trainer: string; step: number; samples: number; loss: number }
  | ({ type: 'evaluation'; worstAccuracy?: number } & Point)

/** Letters that wait until they are written together. */
const PIECE = 1024 * 1024

/** The metrics of a run, written while it goes on: a long one has more lines than memory should hold. */
export class MetricsFile {
  readonly #path: string
  #text = ''
  #begun = false

  /** @param path - what stands there is of an earlier run, and goes */
  constructor(path: string) {
    this.#path = path
  }

  add(line: MetricLine): void {
    this.#text += `${JSON.stringify(line)}\n`
    if (this.#text.length >= PIECE) this.#write()
  }

  end(): void {
    if (this.#text !== '' || !this.#begun) this.#write()
  }

  #write(): void {
    if (this.#begun) appendFileSync(this.#path, this.#text)
    else {
      makeFolder(dirname(this.#path))
      writeFileSync(this.#path, this.#text)
    }
    this.#begun = true
    this.#text = ''
  }
}
