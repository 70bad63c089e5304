import t from 'tap'
import { CpuBudget } from '../../../jobs/store/cpu-budget.ts'

const SECONDS = 600

/** Returns the megabytes that a copy moves in each second, if its link carries 500. */
function speedOf(cores: number, spareCores: (second: number) => number): number {
  let [now, spareMs, megabytes] = [0, 0, 0]
  const budget = new CpuBudget(
    () => now,
    () => ({ cores, spareMs })
  )
  for (; now < 1000 * SECONDS; now += 2) {
    spareMs += 2 * spareCores(now / 1000)
    if (!budget.isOpen()) continue
    budget.spend(1e6)
    if (now >= 500 * SECONDS) megabytes++
  }
  return Math.round((2 * megabytes) / SECONDS)
}

t.test('a copy gets 5 MB/s for each core of a busy machine, and all of its link if a core is free', async t => {
  const busy = () => 0.1
  t.same([speedOf(2, busy), speedOf(16, busy), speedOf(128, busy)], [10, 80, 500])
  t.same([speedOf(2, () => 1), speedOf(1, () => 1)], [500, 500])
})

t.test('a pause between two steps does not count as a free core, but the end of the training does', async t => {
  const pausing = (second: number) => (second % 2 < 0.4 ? 2 : 0)
  const ending = (second: number) => (second < 100 ? 0 : 2)
  t.same([speedOf(2, pausing), speedOf(2, ending)], [10, 500])
})

t.test('a system that does not report its cores has no limit', async t => {
  const never = () => 0
  t.equal(speedOf(0, never), 500)
})
