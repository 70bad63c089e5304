/** The files in a job's folder that hold all that its scripts have printed on this node. Each device has its own, in numbered parts. */
import { appendFileSync, createReadStream, mkdirSync, readdirSync, rmSync, statSync } from 'node:fs'
import { join } from 'node:path'
import { NotFoundError } from '../../common/index.ts'
import type { OutputSpan } from '../types.ts'

const FOLDER = 'printed'
const PART = /^(.+)\.(\d+)\.log$/
/** A position is the number of a part times this, plus an offset in that part. */
const PART_STRIDE = 2 ** 30

export interface Rotation {
  partBytes: number
  parts: number
}

const ROTATION: Rotation = { partBytes: 32 * 2 ** 20, parts: 4 }

const pathOf = (jobFolder: string, device: string, part: number): string => join(jobFolder, FOLDER, `${device}.${part}.log`)

/** Returns the numbers of each device's parts, in ascending order. */
function partsIn(jobFolder: string): Map<string, number[]> {
  const parts = new Map<string, number[]>()
  const folder = join(jobFolder, FOLDER)
  for (const name of statSync(folder, { throwIfNoEntry: false }) ? readdirSync(folder).sort() : []) {
    const [, device, number] = PART.exec(name) ?? []
    if (device !== undefined) parts.set(device, [...(parts.get(device) ?? []), Number(number)])
  }
  for (const numbers of parts.values()) numbers.sort((a, b) => a - b)
  return parts
}

/** Appends to the output of one device, also after a restart, and deletes its oldest part when it begins another. */
export class OutputFile {
  readonly #jobFolder: string
  readonly #device: string
  readonly #rotation: Rotation
  #current: { part: number; bytes: number } | undefined

  constructor(jobFolder: string, device: string, rotation = ROTATION) {
    this.#jobFolder = jobFolder
    this.#device = device
    this.#rotation = rotation
  }

  /** Writes before it returns, because a worker is killed when its job ends. Returns the text's position. */
  append(text: string): number {
    this.#current ??= this.#open()
    if (this.#current.bytes >= this.#rotation.partBytes) {
      this.#current = { part: this.#current.part + 1, bytes: 0 }
      rmSync(this.#path(this.#current.part - this.#rotation.parts), { force: true })
    }
    appendFileSync(this.#path(this.#current.part), text)
    const position = this.#current.part * PART_STRIDE + this.#current.bytes
    this.#current.bytes += Buffer.byteLength(text)
    return position
  }

  #open(): { part: number; bytes: number } {
    mkdirSync(join(this.#jobFolder, FOLDER), { recursive: true })
    const part = partsIn(this.#jobFolder).get(this.#device)?.at(-1)
    return part === undefined ? { part: 0, bytes: 0 } : { part, bytes: statSync(this.#path(part)).size }
  }

  #path(part: number): string {
    return pathOf(this.#jobFolder, this.#device, part)
  }
}

/** Yields the output of each device in turn, in pieces of up to 64 KiB. A line says where parts have been deleted. */
export async function* readOutputFiles(jobFolder: string): AsyncGenerator<{ device: string; text: string }> {
  for (const [device, parts] of partsIn(jobFolder)) {
    const gap = { device, text: '[gradmesh has deleted older output to limit the size of this file]\n' }
    if (parts[0] !== 0) yield gap
    for (const part of parts) {
      try {
        for await (const text of createReadStream(pathOf(jobFolder, device, part), 'utf8')) yield { device, text }
      } catch (error) {
        if ((error as NodeJS.ErrnoException).code !== 'ENOENT') throw error
        yield gap
      }
    }
  }
}

/** Yields what a device has printed between two positions. It throws if a part of that has been deleted. */
export async function* readOutputSpan(
  jobFolder: string,
  { device, from, to }: OutputSpan & { device: string }
): AsyncGenerator<{ device: string; text: string }> {
  const parts = partsIn(jobFolder).get(device) ?? []
  if (!parts.includes(Math.floor(from / PART_STRIDE))) throw new NotFoundError('those lines have been deleted')
  for (const part of parts) {
    const start = Math.max(0, from - part * PART_STRIDE)
    const end = Math.min(PART_STRIDE, to - part * PART_STRIDE) - 1
    if (start > end) continue
    for await (const text of createReadStream(pathOf(jobFolder, device, part), { encoding: 'utf8', start, end })) yield { device, text }
  }
}
