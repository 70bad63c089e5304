import { adadelta, adagrad, adam, lambApply, lambMoments, rmsprop, sgd, sumSquares } from '../../native/index.ts'

/** The part of a Float32Array that an optimizer uses itself. It accesses the values only through its {@link UpdateKernels}. */
export interface Floats<T> {
  readonly length: number
  subarray(start: number, end: number): T
}

/** The kernels that the optimizers call, on the host or on a device. `Kernels` in native/ gives their formulas and their scalars. */
export interface UpdateKernels<T> {
  sgd(form: number, w: T, g: T, v: T | undefined, scalars: Float32Array): void
  adagrad(w: T, g: T, h: T, scalars: Float32Array): void
  adadelta(w: T, g: T, h: T, u: T, scalars: Float32Array): void
  rmsprop(w: T, g: T, h: T, b: T | undefined, scalars: Float32Array): void
  adam(w: T, g: T, m: T, v: T, scalars: Float32Array): void
  lambMoments(w: T, g: T, m: T, v: T, scalars: Float32Array): [number, number]
  lambApply(w: T, m: T, v: T, scalars: Float32Array): void
  sumSquares(x: T): number
  /** Returns writable host memory for a part of the state that no kernel uses, such as the update count. */
  onHost(x: T): Float32Array
}

export const hostKernels: UpdateKernels<Float32Array> = {
  ...{ sgd, adagrad, adadelta, rmsprop, adam, lambMoments, lambApply, sumSquares },
  onHost: x => x
}
