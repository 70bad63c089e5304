export interface Size {
  height: number
  width: number
}

/** The largest changes that colour jitter makes. They have the meaning of the arguments of torchvision's `ColorJitter`. */
export interface Jitter {
  brightness: number
  contrast: number
  saturation: number
  hue: number
}

/** The random transforms, which apply only to training batches. */
export interface Augmentation {
  /** Replaces resizing and cropping with a random part of the image that has at least this fraction of its area. */
  resizedCrop?: { minArea: number }
  /** Replaces the centre crop with a random one, after this many black pixels are added on each side. */
  crop?: { padding: number }
  /** Mirrors half of the images from left to right. */
  flip?: boolean
  jitter?: Jitter
}

/** Describes how an image becomes a tensor of the shape `[channels, height, width]`. It is stored as JSON. */
export interface ImageTransform extends Size {
  channels: number
  /**
   * How the image is resized before its centre is cropped to `height` and `width`. `cover` keeps the aspect ratio and chooses the smallest
   * size that covers the crop, which leaves an image of the right size unchanged.
   */
  resize: 'cover' | 'none' | { shorterSide: number } | Size
  /** Whether the tensor's channels are blue, green, red. */
  bgr: boolean
  /** A value is (byte − mean) / std. Both have one entry per channel of the tensor, on the scale of 0 to 255. */
  mean: number[]
  std: number[]
  augment: Augmentation
}

/** The part of a transform that decides where each pixel comes from. */
export type Geometry = Pick<ImageTransform, 'height' | 'width' | 'resize' | 'augment'>
