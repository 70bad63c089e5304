import { type Device, usable } from '../../../mesh/index.ts'
import { availableCores } from '../../../native/index.ts'
import { trainersOf } from '../job/records.ts'
import type { StartEmbeddedOptions } from '../service-types.ts'

/**
 * Devices for a mesh in one process: slots of the CPU, one a core where as many are asked for as there is room for, and GPUs where the least that
 * is asked for are usable. A job has these alone then, unless another run holds them or they are too small for it.
 *
 * @param find - as `findDevices`, which refuses where it finds fewer GPUs than it is told to
 */
export async function embeddedDevices(
  { trainers, device }: Pick<StartEmbeddedOptions, 'trainers' | 'device'>,
  find: (offered: { gpus?: number; cpus: number }) => Promise<Device[]>
): Promise<Device[]> {
  const { min, max } = trainersOf({ trainers })
  const gpus = device === 'cpu' ? [] : usable(await find({ cpus: 0 }))
  const enough = gpus.length >= min ? gpus.slice(0, max) : []
  if (device === 'gpu') return enough.length > 0 ? enough : usable(await find({ gpus: min, cpus: 0 }))
  return [...enough, ...(await find({ gpus: 0, cpus: Math.max(min, Math.min(max, availableCores())) }))]
}
