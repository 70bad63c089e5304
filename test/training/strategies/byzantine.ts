import type { Test } from 'tap'
import { createRng } from '../../../common/index.ts'
import { type BasicDataset, type BasicSplit, fromBasic } from '../../../datasets/index.ts'
import { realWorkload, simulate, type Workload } from '../../../experiments/simulator/index.ts'
import { strategyNamed } from '../../../training/strategies/index.ts'

const CLASSES = 10
const SIZE = 16

/** Ten touching clusters of points. The dataset is small enough to be learned in a second. */
function clouds(): BasicDataset {
  const rng = createRng('clouds')
  const centres = Array.from({ length: CLASSES * SIZE }, () => 0.8 * rng.normal())
  const split = (count: number): BasicSplit => {
    const data = Float32Array.from(
      { length: count * SIZE },
      (_, i) => centres[(Math.floor(i / SIZE) % CLASSES) * SIZE + (i % SIZE)] + rng.normal()
    )
    return {
      count,
      read(ids, into, labels) {
        for (let i = 0; i < ids.length; i++) {
          into.set(data.subarray(ids[i] * SIZE, (ids[i] + 1) * SIZE), i * SIZE)
          labels[i] = ids[i] % CLASSES
        }
      }
    }
  }
  const [train, test] = [split(6000), split(2000)]
  return {
    uri: 'clouds',
    shape: [1, 4, 4],
    classes: CLASSES,
    train,
    test,
    fingerprint: { count: 6000, testCount: 2000, shape: [1, 4, 4], classes: CLASSES, digest: '' }
  }
}

const dataset = fromBasic(clouds(), 'clouds')
const BATCH = 20

/**
 * Returns the accuracy of a classifier that 15 simulated trainers train by allreduce with `options`. The first `liars` trainers all send
 * −0.1 times the mean gradient of their samples, which is small enough to look like an honest gradient.
 *
 * @see Xie, Koyejo & Gupta 2020, arXiv 1903.03936, inner-product manipulation
 */
async function accuracyUnderAttack(options: Record<string, string | number>, liars: number): Promise<number> {
  const workload = await realWorkload({ model: 'mlp?hidden=16', data: '', dataset, seed: 1, optimizer: { name: 'sgd' }, lr: 0.5 })
  let opened = 0
  const attacked: Workload = {
    ...workload,
    open() {
      const rank = opened++
      const work = workload.open()
      if (rank >= liars) return work
      return {
        ...work,
        gradients({ epoch, start }) {
          const first = start - rank * BATCH
          return work.gradients({ epoch, start: first, end: first + liars * BATCH })?.then(() => {
            const { gradients } = work.arenas!
            for (let i = 0; i < gradients.length; i++) gradients[i] *= (i < workload.size ? -0.1 : 1) / liars
          })
        }
      }
    }
  }
  const run = { strategy: strategyNamed('allreduce'), options, trainers: 15, workload: attacked, batch: BATCH, budget: 60_000, seed: 1 }
  const { final } = await simulate({ ...run, computeMs: 1 })
  await workload.close()
  // A run that diverged has learned nothing.
  return final?.accuracy ?? 0
}

/** With 6 Byzantine trainers of 15, centred clipping stays within 3 points of the accuracy without an attack. Krum falls to chance. */
export async function robust(t: Test): Promise<void> {
  const clipping = { aggregate: 'centered-clipping:1', 'trainer-momentum': 0.9 }
  const [quiet, held] = [await accuracyUnderAttack(clipping, 0), await accuracyUnderAttack(clipping, 6)]
  const [krumQuiet, krum] = [await accuracyUnderAttack({ aggregate: 'krum:6' }, 0), await accuracyUnderAttack({ aggregate: 'krum:6' }, 6)]
  t.comment('clipping without the attack', quiet, 'with it', held, 'Krum', krumQuiet, krum)
  t.ok(quiet > 0.6 && held > quiet - 0.03, `clipping ${held}, ${quiet} without the attack`)
  t.ok(krumQuiet > 0.6 && krum < 0.2, `Krum ${krum}, ${krumQuiet} without the attack`)
}
