/** The part of a model's layout that an optimizer needs. Offsets and sizes count floats of the flat arena. Parameters do not overlap. */
export interface OptimizerLayout {
  total: number
  /** Names are needed only to match parameter groups. A parameter without a shape counts as a vector. */
  parameters: { name?: string; shape?: readonly number[]; offset: number; size: number; lrMult: number; decayMult: number }[]
}

/** How far a job has come: the steps that it has applied, and the epochs that it has completed. */
export interface SchedulePosition {
  step: number
  epoch: number
}

/** Whether a parameter has had a gradient. As in PyTorch, one without a gradient keeps its values and its optimizer state. */
export interface ParameterUsage {
  /** Whether no trainer has used it in this step. */
  unused: boolean
  /** The number of earlier updates that left it out. */
  missed: number
}

/** The arguments of one in-place update. */
export interface Update<T = Float32Array> {
  /** At least `layout.total` floats, like `gradients`. Any further floats are ignored. */
  parameters: T
  /** The gradients of the summed loss. */
  gradients: T
  /** `stateFloats` floats, which are zero before the first update. */
  state: T
  /** The learning rate of this step. */
  rate: number
  /** The factor that turns the gradients into a mean: 1 / Σ denominators, or 0 if that sum is 0. */
  scale: number
  /** One entry for each of the layout's parameters. It is absent if every update so far has used them all. */
  usage?: readonly ParameterUsage[] | undefined
  /** If `gradients` belong to one part of a model: the norm of the gradients of all parts, before `scale`, for clipping. */
  gradientNorm?: number | undefined
  /** The job's position before this step, for an optimizer with a schedule of its own. */
  progress?: SchedulePosition | undefined
}

/** One buffer of an optimizer's state. */
export interface StatePart {
  /**
   * The contents, such as `momentum`, `mean`, `square`, or `step` for the update count. Buffers with the same name have the same unit, so
   * a run can resume with another optimizer that has the same buffers.
   */
  name: string
  /** The offset and the size count floats of the state. */
  offset: number
  size: number
}

/**
 * An optimizer on flat arenas. The kernels in native/ use only float32 +, −, ×, ÷ and √ in a documented order, with scalars that are
 * computed once in float64. The results are therefore bit-identical on every machine, with or without the native addon.
 */
export interface Optimizer<T = Float32Array> {
  readonly name: string
  /** The total size of the state, in floats. */
  readonly stateFloats: number
  /** The buffers of the state, in storage order. */
  readonly stateParts: readonly StatePart[]
  apply(update: Update<T>): void
}
