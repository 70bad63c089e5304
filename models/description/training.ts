import { z } from 'zod'
import { count, factor } from './fields.ts'

const positive = z.number().positive().max(1e6)

const fraction = z.number().min(0).lt(1).optional()
/** Selects Caffe's or PyTorch's formula where the two differ. */
const form = z.enum(['caffe', 'pytorch']).optional()
const nesterov = z.boolean().optional()

/** The schema of one updater with its own settings, which docs/train/optimizers.md explains. */
function named<N extends string, T extends z.ZodRawShape>(type: N, settings: T) {
  return z.strictObject({ type: z.literal(type), lr: positive.optional(), ...settings })
}

/** The optimizer. */
const updater = z.discriminatedUnion('type', [
  named('sgd', { momentum: fraction, nesterov, form }),
  named('adagrad', { epsilon: fraction }),
  named('adadelta', { rho: fraction, epsilon: fraction }),
  named('rmsprop', { rho: fraction, epsilon: fraction, momentum: fraction }),
  named('adam', { beta1: fraction, beta2: fraction, epsilon: fraction, form }),
  named('adamw', { beta1: fraction, beta2: fraction, epsilon: fraction, form }),
  named('lars', { trust: positive.optional(), momentum: fraction, nesterov, epsilon: fraction }),
  named('lamb', { beta1: fraction, beta2: fraction, epsilon: fraction }),
  named('muon', {
    momentum: fraction,
    nesterov,
    iterations: z.int().min(1).max(99).optional(),
    scaling: z.enum(['adamw', 'original']).optional(),
    beta1: fraction,
    beta2: fraction,
    epsilon: fraction
  })
])

const warmUp = z.strictObject({ steps: count, from: z.number().min(0).max(1).optional() }).optional()
const power = z.number().min(0).max(1e6)

function policy<N extends string, T extends z.ZodRawShape>(name: N, settings: T) {
  return z.strictObject({ policy: z.literal(name), ...settings, warmUp })
}

/** The learning rate schedule. */
const schedule = z.discriminatedUnion('policy', [
  policy('fixed', {}),
  policy('step', { gamma: positive, stepSize: count }),
  policy('multistep', { gamma: positive, stepValues: z.array(z.number().int().min(0)).min(1).max(10_000) }),
  policy('exp', { gamma: positive }),
  policy('inv', { gamma: z.number().min(0).max(1e6), power }),
  policy('poly', { power, maxSteps: count }),
  policy('sigmoid', { gamma: z.number().min(-1e6).max(1e6), stepSize: z.number().min(0).max(1e9) }),
  policy('cosine', { maxSteps: count, min: z.number().min(0).max(1).optional() })
])

/** The training settings of a described model. They apply unless the job overrides them. */
export const training = z.strictObject({
  /** A value that `--loss` accepts, such as `softmax-ce` or `mse`. */
  loss: z.string().min(1).max(200).optional(),
  updater: updater.optional(),
  /** Updaters that replace `updater` for the parameters that match a glob pattern (`*`, `?`). The first match applies. */
  updaters: z
    .array(z.strictObject({ parameters: z.string().min(1).max(200), updater }))
    .min(1)
    .max(1000)
    .optional(),
  schedule: schedule.optional(),
  /** Weight decay: λ in the penalty ½λ‖w‖². */
  l2: factor.optional(),
  /** λ in the L1 penalty λ|w|₁. */
  l1: factor.optional(),
  /** The gradient is clipped to this global norm. */
  clipNorm: positive.optional(),
  /** The batch size per trainer. */
  batch: count.optional(),
  epochs: count.max(1_000_000).optional(),
  strategy: z.string().min(1).max(64).optional()
})

export type Training = z.output<typeof training>
