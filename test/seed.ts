import { randomInt } from 'node:crypto'

/**
 * Returns the seed for a test's random choices, which the test must print.
 *
 * The variable SEED repeats a run. The test runner draws one seed for all its files and passes it in GRADMESH_TEST_SEED, so a file that it
 * tries again meets the same cases. Without either, each call draws a new one.
 */
export function testSeed(): number {
  const given = process.env['SEED'] || process.env['GRADMESH_TEST_SEED']
  if (!given) return randomInt(2 ** 31)
  if (!/^\d+$/.test(given)) throw new Error(`a seed must be a whole number, not '${given}'`)
  return Number(given)
}
