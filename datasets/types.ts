/** The conversion from bytes to floats: value = (byte − mean[channel]) · scale, computed in float64 and rounded once to float32. */
export interface Scaling {
  /** The mean of each channel, on the byte scale of 0 to 255. */
  mean: number[]
  scale: number
}

/** The training or test split of a dataset. Samples are addressed by id, with 0 ≤ id < `count`. */
export interface Split {
  /** The number of samples. */
  readonly count: number
  /**
   * Writes sample `ids[i]` to `into` at offset `i·size`, as float32 in CHW order, and writes its class to `labels[i]`. For text, a sample
   * is a sequence of tokens, and its labels are the next token at each position. For regression, `labels` receives the float32 bit patterns
   * of the targets.
   *
   * @throws InvalidParametersError if an id is out of range or a buffer is too small; the contents of the buffers are then undefined
   */
  read(ids: ArrayLike<number>, into: Float32Array, labels: Int32Array): void
}

/** Nodes compare fingerprints before they train on the same URI. Equal fingerprints mean equal samples. */
export interface Fingerprint {
  /** The number of training samples. */
  count: number
  /** The number of test samples. */
  testCount: number
  /** The shape of one sample. */
  shape: number[]
  classes: number
  /** The number of labels per sample, if there is more than one. */
  positions?: number
  /** Whether the labels are regression targets rather than classes. */
  targets?: boolean
  /**
   * A SHA-256 hash in hexadecimal. For a dataset in files, it covers every image, every label and the scaling. For a synthetic dataset, it
   * covers the parameters and the first samples of each split, which detects a machine that generates different data.
   */
  digest: string
}

/** An open dataset. Any node that can reach the same files can reopen it from `uri` alone. */
export interface Dataset {
  /** The canonical URI, with all parameters spelled out and paths as the user wrote them. */
  readonly uri: string
  /** `[channels, height, width]` for images, and `[length]` for text. */
  readonly shape: number[]
  /** The number of classes. For text, this is the vocabulary size. For regression, it is the number of targets per sample. */
  readonly classes: number
  /** The number of labels per sample, if there is more than one. Text has one label per position. */
  readonly positions?: number
  /** Whether the labels are regression targets rather than classes. */
  readonly targets?: boolean
  readonly train: Split
  readonly test: Split
  readonly fingerprint: Fingerprint
  /** How bytes were converted to floats. It is undefined if the values are not scaled bytes. */
  readonly scaling?: Scaling
  /** Closes the files that samples are read from. Only a dataset that was opened with a `cache` folder can have open files. */
  close?(): Promise<void>
}

/** The folders where a node finds data and caches decoded images. */
export interface DataFolders {
  /**
   * The folders that paths in a URI must be inside. A relative path is tried against each one in order. If this is undefined, any path is
   * allowed and relative paths start at the working directory. If it is empty, no path is allowed.
   */
  dataRoots?: string[]
  /** A folder, shared between processes, for decoded images that are too large for memory. If undefined, images are kept in memory. */
  cache?: string
}

/** Options of `openDataset`. */
export interface OpenOptions extends DataFolders {
  /** The size of a split, in bytes of decoded images, at which `cache` starts to be used. @default 512 MiB */
  storedFrom?: number
  /** The seed of a synthetic dataset whose URI does not specify one. It is independent of the job's seed. @default 0 */
  seed?: number
  signal?: AbortSignal
  /** Called periodically with the number of samples that are ready and the total number. */
  onProgress?(done: number, total: number): void
}
