import { randomInt } from 'node:crypto'

/**
 * Returns the seed for a test's random choices, which the test must print.
 *
 * The variable SEED repeats a run. The test runner passes one seed to all its files in GRADMESH_TEST_SEED, so a file that it tries
 * again meets the same cases. Without either, the seed comes from `choose`, which by default draws a new one.
 */
export function testSeed(choose = (): number => randomInt(2 ** 31)): number {
  const given = process.env['SEED'] || process.env['GRADMESH_TEST_SEED']
  if (!given) return choose()
  if (!/^\d+$/.test(given)) throw new Error(`a seed must be a whole number, not '${given}'`)
  return Number(given)
}
