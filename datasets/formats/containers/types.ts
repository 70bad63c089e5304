import type { Field, Value } from '../types.ts'
import type { Cursor } from './cursor.ts'

/** The values of one sample, by field name. */
export type Sample = Map<string, Value>

/** A range of a file that can be decoded on its own: one record, or a compressed block of records. */
export interface Unit {
  offset: number
  length: number
  /** Each of the samples, or the reason why it cannot be read. */
  samples: (Sample | string)[]
}

/** Receives what a container finds out while a file is indexed. */
export interface Observer {
  /** States what the values of a field do not show, such as its role. */
  describe(name: string, facts: Partial<Field>): void
  /** Counts an event. The total is reported after `what`, as in `links that were skipped: 3`. */
  count(what: string): void
}

/** A file format that stores samples one after another, with no index. `Header` must be structured-cloneable. */
export interface Container<Header> {
  /** Reads what is needed to decode any unit of the file, and leaves the cursor at the first unit. */
  readHeader(cursor: Cursor): Promise<Header>
  /**
   * Yields the units up to the cursor's end. Indexing passes a whole file and an observer, and may get empty bytes in place of large
   * values. Reading passes a range that consists of whole units.
   *
   * @throws MalformedError if the next unit cannot be found; the caller adds the file and the position to the message
   */
  units(cursor: Cursor, header: Header, observer?: Observer): AsyncGenerator<Unit>
}
