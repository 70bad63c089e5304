/** The input shape and the number of classes that a model is built for. */
export interface ZooInput {
  /** The shape of one sample: [channels, height, width] for images, or [length] for text. */
  shape: number[]
  /** The number of classes, or the vocabulary size for text. */
  classes: number
  /** Whether `classes` counts regression targets, of which there may be just one. */
  targets?: boolean
  /** The number of distinct tokens, if it differs from `classes`. */
  vocabulary?: number
  /** Whether a text model predicts one label for a whole sample, and not the next token at each position. */
  labelPerSample?: boolean
}
