import { trainersOf } from '../jobs/records.ts'
import { type Device, usable } from '../mesh/index.ts'
import { availableCores } from '../native/index.ts'
import type { StartEmbeddedOptions } from './service-types.ts'

/**
 * Chooses the devices of an embedded mesh. There is one CPU slot per `threads` cores, within the minimum and maximum number of trainers.
 * GPUs are included if at least the minimum number is usable. A job then uses only GPUs, unless another run holds them or they are too
 * small.
 *
 * @param find - behaves like `findDevices`, which throws if it finds fewer GPUs than requested
 */
export async function embeddedDevices(
  { trainers, device, threads = 1 }: Pick<StartEmbeddedOptions, 'trainers' | 'device' | 'threads'>,
  find: (offered: { gpus?: number; cpus: number }) => Promise<Device[]>
): Promise<Device[]> {
  const { min, max } = trainersOf({ trainers })
  const gpus = device === 'cpu' ? [] : usable(await find({ cpus: 0 }))
  const enough = gpus.length >= min ? gpus.slice(0, max) : []
  if (device === 'gpu') return enough.length > 0 ? enough : usable(await find({ gpus: min, cpus: 0 }))
  return [...enough, ...(await find({ gpus: 0, cpus: Math.max(min, Math.min(max, Math.floor(availableCores() / threads))) }))]
}
