import type { UriOptions } from '../options.ts'
import type { DataStorage, FileEntry, Listing } from '../storage/types.ts'

export type NumberArray = Uint8Array | Int8Array | Uint16Array | Int16Array | Uint32Array | Int32Array | Float32Array | Float64Array

/** An array in row-major order. */
export interface NdArray {
  data: NumberArray
  shape: number[]
}

/** One field of one record. A missing value is null, or NaN in a column that is a typed array. Booleans are 0 and 1. */
export type Value = number | string | Uint8Array | NdArray | null

/** The values of some fields for a list of records, by field name. */
export type Columns = Record<string, ArrayLike<Value>>

export type DecimalMark = '.' | ','

/** A column of a table, or the corresponding part of a record in another format. */
export interface Field {
  name: string
  /** Values of `bytes`, `image` and `audio` fields are `Uint8Array`s. The last two hold whole files, such as JPEG or WAV. */
  type: 'number' | 'string' | 'bytes' | 'image' | 'audio' | 'array'
  /** For numbers and arrays: how the file stores them. It is undefined if the file does not say, as in CSV. */
  elements?: 'uint8' | 'integer' | 'float'
  /** For arrays: the shape of one value, with −1 for a size that varies. */
  shape?: number[]
  /** For arrays that are known to be images: the order of their axes. */
  pixels?: 'chw' | 'hwc'
  /** For images: whether models get the channels in blue, green, red order, as in Caffe. An array is stored in that order. */
  bgr?: boolean
  /** For integers that are class indices or token ids by definition: the number of classes and their names, where they are known. */
  classes?: { count?: number; names?: string[] }
  /** The field's purpose, if the format defines one. It is the default for `--input` and `--label`. */
  role?: 'input' | 'label'
  /** Where the values come from, if not from the files of the samples, as in `the names of the folders`. */
  source?: string
  /** Whether the file's metadata says that the column identifies the rows, as the index of a pandas table does. */
  isIndex?: boolean
  /** Whether the file's metadata says that the values are sounds. */
  isDeclaredSound?: boolean
  /** Whether the file's metadata says that the values are categories. */
  isCategorical?: boolean
  /** For numbers in a text format: whether they are written with a decimal comma. */
  hasDecimalComma?: boolean
  /** For text: whether each value is a list of strings in JSON notation. */
  isList?: boolean
  /** For text: whether words such as `NA` are returned as they are. Only an empty cell is then missing. */
  isVerbatim?: boolean
}

export function holdsBytes({ type }: Field): boolean {
  return type === 'bytes' || type === 'image' || type === 'audio'
}

/** What a trained model knows about a column of the data that is read for it. A few rows are too little to derive it from. */
export interface ColumnHint {
  /** Whether the cells of a text format are returned as they are written, so that `007` is no number and `NA` is not missing. */
  isVerbatim?: boolean
  /** Whether the column is copied to the results. It is then returned as it is written if a cell has a leading zero. */
  isKept?: boolean
  /** The decimal mark to assume if the file does not show one. */
  decimal?: DecimalMark | undefined
}

/**
 * Describes where the records of one split are. It must be structured-cloneable, because it is cached on disk and sent to other threads.
 */
export interface SplitIndex<Details = unknown> {
  count: number
  fields: Field[]
  /** Every file that the split reads, in a stable order. The fingerprint covers these, and only these are shared with other nodes. */
  files: FileEntry[]
  /**
   * The number of records in each block, for a format that is read in blocks, such as Parquet's row groups. A block should decode to
   * between 1 and 16 MB. Without this, records are read individually and shuffled completely.
   */
  blocks?: number[]
  /** The approximate memory of all decoded blocks together, in bytes. It sets the size of the shuffle window. @default the files' size */
  bytes?: number
  /** Set on a test split that the format has taken from the training data by itself. */
  isHeldOut?: boolean
  details: Details
}

/** Reads the records of one split. It implements `readBlock` if the index has blocks, and `read` otherwise. */
export interface RecordReader {
  read?(ids: ArrayLike<number>, fields: string[], signal?: AbortSignal): Promise<Columns>
  /** Like `read`, for records that are available without waiting. */
  readNow?(ids: ArrayLike<number>, fields: string[]): Columns
  readBlock?(block: number, fields: string[], signal?: AbortSignal): Promise<Columns>
  /** Names a record in a message, such as `train.csv, row 12` or `cats/7.jpg`. */
  describe(id: number): string
  close?(): Promise<void>
}

/** What a format or an encoding needs while a dataset is being indexed. */
export interface IndexContext {
  storage: DataStorage
  options: UriOptions
  /** Set while separately given test data is indexed. */
  split?: 'test'
  /** The training split and its format, while separately given test data is indexed. */
  training?: { format: string; train: SplitIndex }
  /** The columns that a trained model and its labels are made from, with `image` or `audio` for any column of such files. */
  modelColumns?: string[]
  /** Set if the data is read for a trained model. It returns undefined for a column that is not needed. */
  columnHint?(name: string): ColumnHint | undefined
  /**
   * Returns false only for the data of a stored run that lacks a rule of `table-rules=2` or 3; see records/table-rules.ts. Call it only if
   * the rule changes the result, because it records the answer in the dataset's URI. Without this function, the rule applies.
   */
  useNewTableRule?(version?: 2 | 3): boolean
  /** Reports something that was skipped, guessed or reinterpreted, in one sentence with a count. */
  note(message: string): void
  /** Records a choice that may be the cause if the data turns out to be unusable. It is added to that error. */
  explain?(message: string): void
  /**
   * Reports a file or record that cannot be read and that the index leaves out, as in `cats/7.jpg: the file is empty`. After indexing, all
   * of them are named in one error, or counted in a note if the user gave `--skip-bad`.
   */
  bad(message: string): void
  signal?: AbortSignal | undefined
  onProgress?(done: number, total: number): void
}

/** A file format. `index` runs once for a dataset, and `open` runs in every thread that reads it. */
export interface Format<Details = unknown> {
  /** The prefix that selects the format explicitly, as in `csv:data.txt`. */
  name: string
  /** Returns whether the listed files are in this format. It decides by their names and, if necessary, by their first bytes. */
  recognizes(listing: Listing, storage: DataStorage, context?: IndexContext): boolean | Promise<boolean>
  /** Returns whether to use this format for files that no format recognizes. */
  recognizesOtherwise?(listing: Listing): boolean
  /**
   * Finds the splits and their records. Data with only one split is returned as `train`, whatever its name.
   *
   * @throws InvalidParametersError, MalformedError or TooLargeError that names the file, the cause and the fix
   */
  index(listing: Listing, context: IndexContext): Promise<{ train: SplitIndex<Details>; test?: SplitIndex<Details> }>
  open(index: SplitIndex<Details>, storage: DataStorage): RecordReader | Promise<RecordReader>
  /** Returns the digest of all bytes that runs with the classic preset have stored, or undefined if no such run can have these files. */
  classicDigest?(train: SplitIndex<Details>, test: SplitIndex<Details>, storage: DataStorage): Promise<string | undefined>
}
