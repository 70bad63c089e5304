/** The input shape and the number of classes that a model is built for. */
export interface ZooInput {
  /** The shape of one sample: [channels, height, width] for images, or [length] for text. */
  shape: number[]
  /** The number of classes, or the vocabulary size for text. */
  classes: number
}
