import type { Columns, Field, IndexContext } from '../formats/types.ts'
import type { UriOptions } from '../options.ts'
import type { Cleaning, Scaling, Tensor, TensorSpec, TrainingPass } from '../types.ts'

/** Gives an encoding access to the training records while it derives its settings. */
export interface TrainingRecords {
  count: number
  /** All fields of the records, also those of other inputs. */
  fields: Field[]
  /** Returns up to `limit` records from all over the split. The choice is deterministic, and it reads a bounded number of bytes. */
  sample(fields: string[], limit: number): Promise<{ ids: Uint32Array; columns: Columns }>
  /** Names a record in a message. */
  describe(id: number): string
}

/** A record that cannot be encoded. `index` is its position in the columns, and `reason` completes a sentence about it. */
export interface BadRecord {
  index: number
  reason: string
}

/** Converts the records of a batch to tensors. It may run in any thread. */
export interface Encoder {
  /**
   * Returns one tensor for each of {@link Encoding.tensors}, with zeros in place of the bad records.
   *
   * @param training - applies the random transforms of this pass
   */
  encode(columns: Columns, ids: ArrayLike<number>, training?: TrainingPass): Promise<{ tensors: Tensor[]; bad: BadRecord[] }>
  /** Finds the bad records more cheaply than `encode`. Small datasets are checked completely before training starts. */
  check?(columns: Columns, count: number): Promise<BadRecord[]>
}

/** A way to turn fields into model inputs, such as decoding an image or standardizing the columns of a table. */
export interface Encoding<Settings = unknown> {
  name: string
  /** Whether encoding takes enough time to be spread over several threads. */
  expensive?: boolean
  accepts(fields: Field[], options: UriOptions): boolean
  /** Derives the settings from the options and the training records. They must be deterministic and survive `JSON.stringify`. */
  plan(fields: Field[], records: TrainingRecords, context: IndexContext): Promise<Settings>
  /**
   * Describes the tensors that the encoder returns.
   *
   * @param name - the input's name, which an encoding with one tensor uses
   * @returns the tensors; `limits`, the largest shape of the first tensor if it has a size of −1; and `scaling`, if its values are bytes
   *   that were scaled in that way
   */
  tensors(settings: Settings, name: string): { tensors: TensorSpec[]; limits?: number[]; scaling?: Scaling }
  create(settings: Settings, cleaning?: Cleaning): Encoder | Promise<Encoder>
}
