// Judges whether two trainers have computed the same from the same samples. A doubt only warns, unless the trainer's code differs.
import { z } from 'zod'

/** Python sends a value that is not finite as a string. */
const number = z.union([z.number(), z.string().transform(Number)])

/** See `Probe` in python/gradmesh_engine/node/replies.py. */
export const probeSchema = z.object({
  samples: z.int(),
  batch: z.int(),
  passes: z.array(z.object({ loss: number, gradient: z.array(number) })).min(1),
  settings: z.record(z.string(), z.array(number)),
  variables: z.record(z.string(), number),
  constants: z.int(),
  platform: z.string(),
  bits: z.int().positive(),
  generators: z.array(z.string()),
  keepsRandom: z.boolean(),
  skipsDropout: z.boolean(),
  // The trainers of 0.9.0 do not say.
  hasOtherCode: z.boolean().optional(),
  phases: z.int().positive()
})
export type Probe = z.infer<typeof probeSchema>
type Pass = Probe['passes'][number]

export type Verdict =
  | { kind: 'agrees' }
  /** The trainer has to repeat its probe with these `roundingBits`. */
  | { kind: 'repeat'; roundingBits: number }
  /** The difference may have the harmless cause in `doubt`. */
  | { kind: 'unsure'; difference: string; doubt: string }
  | { kind: 'differs'; difference: string }

/** A setting that is computed may differ in its last bits between machines. */
const SETTING_TOLERANCE = 1e-5
/** A long sum in float32 loses some of its 24 bits. */
const MAX_BITS = 20
const MIN_TOLERANCE = 1e-4
/** Without further passes, a difference of this many units of the last bit counts as rounding. */
const ROUNDING_UNITS = 5
/** A difference is certain if it is this many times what rounding explains. */
const CERTAIN_FACTOR = 4
/** Even on a GPU, a forward pass repeats this closely. */
const REPEATED_LOSS_TOLERANCE = 1e-6
const MAX_NAMED_VARIABLES = 3

/** @param own - it has three passes if an earlier verdict was `repeat` */
export function judge(own: Probe, reference: Probe): Verdict {
  const setting = otherSetting(own, reference)
  if (setting !== undefined) return { kind: 'differs', difference: setting }

  const [first, repeated, rounded] = own.passes
  const roundingBits = Math.min(own.bits, reference.bits, MAX_BITS)
  const tolerance = Math.max(MIN_TOLERANCE, ROUNDING_UNITS * 2 ** -roundingBits)
  const distance = distanceOf(first, reference.passes[0])
  if (distance <= tolerance) return judgePrecision(own, reference)

  const amount = Number.isFinite(distance) ? ` by ${Number((100 * distance).toPrecision(2))} %` : ''
  const difference = `its gradient of the same ${own.samples === 1 ? 'sample' : `${own.samples} samples`} differs${amount}`
  const unsure = (doubt: string): Verdict => ({ kind: 'unsure', difference, doubt })
  // Noise would hide what the other code changes.
  const noisy = (doubt: string): Verdict => (own.hasOtherCode ? { kind: 'differs', difference } : unsure(doubt))
  const noise = noiseIn(own, reference)
  if (noise !== undefined) return noisy(noise)
  if (!Number.isFinite(distance)) return unsure('only one of the losses is finite')
  if (rounded === undefined) return { kind: 'repeat', roundingBits }

  const hasOtherLoss = relativeDistance([first.loss], [repeated.loss]) > REPEATED_LOSS_TOLERANCE
  if (hasOtherLoss || distanceOf(first, repeated) > tolerance)
    return noisy('the loss is random, or depends on something that earlier batches have changed')
  // Near a minimum, or at the edge of a discrete choice, rounding changes a gradient by much more than its own size.
  const rounding = Math.max(tolerance, 2 * distanceOf(first, rounded))
  if (distance <= rounding) return { kind: 'agrees' }
  if (distance <= CERTAIN_FACTOR * rounding) return unsure('rounding may explain that much')
  return { kind: 'differs', difference }
}

/** Describes some variables of the script that have other numbers than the reference's. They need not affect the training. */
export function otherVariables(own: Probe, reference: Probe): string[] {
  const names = Object.keys(own.variables).filter(name => Object.hasOwn(reference.variables, name))
  return names
    .filter(name => !areClose(own.variables[name], reference.variables[name]))
    .slice(0, MAX_NAMED_VARIABLES)
    .map(name => `${name} is ${shown(own.variables[name])} instead of ${shown(reference.variables[name])}`)
}

/** Whether the operators have got other numbers. The gradient does not show the factor of a term that is still 0. */
export function hasOtherConstants(own: Probe, reference: Probe): boolean {
  return own.platform === reference.platform && own.constants !== reference.constants && noiseIn(own, reference) === undefined
}

function judgePrecision(own: Probe, reference: Probe): Verdict {
  if (own.bits === reference.bits || own.platform !== reference.platform) return { kind: 'agrees' }
  const difference = `it computes with ${own.bits} significant bits instead of ${reference.bits}`
  return { kind: 'unsure', difference, doubt: 'that has only changed the rounding so far' }
}

function otherSetting(own: Probe, reference: Probe): string | undefined {
  for (const [name, expected] of Object.entries(reference.settings)) {
    // Another version of PyTorch may have further settings.
    if (!Object.hasOwn(own.settings, name)) continue
    const found = own.settings[name]
    const index = found.findIndex((value, i) => i < expected.length && !areClose(value, expected[i]))
    if (index >= 0) return `its ${name} is ${shown(found[index])} instead of ${shown(expected[index])}`
  }
  return undefined
}

function noiseIn(own: Probe, reference: Probe): string | undefined {
  const [generator] = [...own.generators, ...reference.generators]
  if (own.batch !== reference.batch) return 'the loader has given other values, as it does if a transform has a generator of its own'
  if (generator !== undefined) return `the loss draws from the generator '${generator}'`
  const dependsOnDevice = own.keepsRandom || reference.keepsRandom || own.skipsDropout !== reference.skipsDropout
  return dependsOnDevice && own.platform !== reference.platform ? 'the noise cannot be made equal on these devices' : undefined
}

/** Gradients may overflow under a loss scaler, so the losses stand in for them then. */
function distanceOf(first: Pass, second: Pass): number {
  if ([...first.gradient, ...second.gradient].every(Number.isFinite)) return relativeDistance(first.gradient, second.gradient)
  if (!Number.isFinite(first.loss) && !Number.isFinite(second.loss)) return 0
  return relativeDistance([first.loss], [second.loss])
}

function relativeDistance(first: number[], second: number[]): number {
  const distance = Math.hypot(...first.map((value, i) => value - second[i]))
  if (!Number.isFinite(distance)) return Number.POSITIVE_INFINITY
  return distance === 0 ? 0 : distance / Math.max(Math.hypot(...first), Math.hypot(...second))
}

const areClose = (first: number, second: number) => Object.is(first, second) || relativeDistance([first], [second]) <= SETTING_TOLERANCE
const shown = (value: number) => (Number.isInteger(value) ? value : Number(value.toPrecision(6)))
