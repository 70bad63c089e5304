import { findGpus } from '../mesh/capabilities/nvidia.ts'

/** A sweep asks for each of its trials, and `nvidia-smi` can take a second. */
const counts = new Map<string | undefined, Promise<number>>()

/** Returns how many GPUs plain Python would find with a shell's variables, or undefined if only a node can tell. */
export async function countLocalGpus(shell: NodeJS.ProcessEnv): Promise<number | undefined> {
  const visible = shell['CUDA_VISIBLE_DEVICES'] ?? shell['HIP_VISIBLE_DEVICES']
  if (!counts.has(visible))
    counts.set(
      visible,
      findGpus({ visible }).then(({ devices }) => devices.length)
    )
  // `nvidia-smi` does not list the GPUs of AMD.
  return (await counts.get(visible)!) || visible?.split(',').filter(id => !['', '-1'].includes(id)).length
}
