/** The second level of a script's two-level exchange. A device group leaves a dense sum, so its values show which gradients exist. */
import { AbortedError } from '../../../common/index.ts'
import { sumAbs } from '../../../native/index.ts'
import type { PartSum } from '../two-level.ts'
import type { Part } from '../two-level-core.ts'
import { flatSum } from './dense-sum.ts'
import type { Links } from './links.ts'
import { ABSENT, type DeliveredGradient, type TensorRange, wordOf } from './offers-core.ts'
import { Scratch } from './packed-sum.ts'
import type { NativeSum } from './pieces.ts'
import { Rounds } from './rounds.ts'
import { compactRows } from './sparse-sum.ts'

/** What is known about a parameter's gradient before any step. */
export interface GradientForm {
  type: DeliveredGradient['type']
  mayBeSparse: boolean
}

export interface PartsInit {
  /** The `gradients` arena. */
  array: Float32Array
  tensors: readonly TensorRange[]
  forms: readonly GradientForm[]
  parts: readonly Part[]
  /** It replaces the types of the gradients, but not that of the statistics after them. */
  codec?: string | undefined
  linksOf(part: Part): Links
  nativeSumOf(part: Part): NativeSum | undefined
  onStart?(): void
  /** Called with an error that is not the fault of a link. */
  onError(error: Error): void
}

type Section = TensorRange & GradientForm

const DENSE: GradientForm = { type: 'float32', mayBeSparse: false }

/** Returns a function that sums parts with their owners in the other groups, each tensor in its shortest form. */
export function sumPartsByTensor(init: PartsInit): PartSum {
  const { array } = init
  const scratch = new Scratch()
  const prepare = (part: Part) => {
    const [tensors, links] = [sectionsOf(part, init), init.linksOf(part)]
    const dense = flatSum({ array, links, scratch, algorithm: part.algorithm, native: init.nativeSumOf(part) })
    const rounds = new Rounds({ array, tensors, links, dense })
    return { tensors, rounds, signal: links.signal }
  }
  const prepared = new Map(init.parts.map(part => [part, prepare(part)]))
  // All ranks take their parts in the same order, so none waits for a rank that waits for it.
  return async (parts, done) => {
    init.onStart?.()
    for (const part of parts) {
      const { tensors, rounds, signal } = prepared.get(part)!
      try {
        signal.throwIfAborted()
        const offers = await rounds.swap(Uint32Array.from(tensors, section => offerSection(array, section)))
        await rounds.sum(tensors.keys(), offers)
      } catch (error) {
        if (!(signal.aborted || error instanceof AbortedError)) init.onError(error as Error)
        return
      }
    }
    done()
  }
}

/** Divides a part by tensor. The pieces of a row that the part's ends cut through are sections of their own. */
function sectionsOf({ start, end }: Part, { tensors, forms, codec }: PartsInit): Section[] {
  const sections: Section[] = []
  let at = start
  const addUpTo = (limit: number, form: GradientForm & Pick<TensorRange, 'codec'>, width = 1) => {
    const size = Math.min(limit, end) - at
    if (size <= 0) return
    sections.push({ ...form, offset: at, size, shape: [size / width, width] })
    at += size
  }
  for (const [index, { offset, size, shape }] of tensors.entries()) {
    const last = Math.min(offset + size, end)
    if (last <= at) continue
    const width = size / (shape[0] ?? 1)
    const form = { ...forms[index]!, codec }
    const cutRow = { ...form, mayBeSparse: false }
    addUpTo(offset + Math.ceil((at - offset) / width) * width, cutRow)
    addUpTo(offset + Math.floor((last - offset) / width) * width, form, width)
    addUpTo(last, cutRow)
  }
  addUpTo(end, DENSE)
  return sections
}

/** Brings a section into the form in which it is offered, and returns its word. */
function offerSection(array: Float32Array, { offset, size, shape, type, mayBeSparse }: Section): number {
  const range = array.subarray(offset, offset + size)
  if (range[0] === 0 && sumAbs(range) === 0) return ABSENT
  return wordOf({ type, rows: mayBeSparse ? compactRows({ range, width: shape[1]! }) : undefined })
}
