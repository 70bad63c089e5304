// starts processes
// It starts none, but needs a process of its own, because it replaces the timers.
import t from 'tap'
import { mapsUnderFaults, RULES } from './maps/scenario.ts'
import { replayCommand } from './scenario.ts'

t.setTimeout(240_000)

t.test('under faults, every map ends with the right outcome for each input', async t => {
  const scenario = mapsUnderFaults()
  for (let seed = 0; seed < 30; seed++) {
    const result = await scenario.runAsync(seed)
    t.equal(result.violation?.message, undefined, replayCommand(result))
    if (seed < 5) t.equal((await scenario.runAsync(seed)).hash, result.hash, 'the seed determines the run')
  }
})

for (const [bug, options, rule] of [
  ['an input that is blamed for its neighbour', { neverIsolates: true }, RULES.blame],
  ['a map that mixes two versions', { followsDeployments: true }, RULES.values],
  ['a lost reply that is taken for a lost request', { deniesDelivery: true }, RULES.atMostOnce],
  ['a deadline that counts the wait', { countsWaits: true }, RULES.blame],
  ['workers that do not fit', { ignoresMemory: true }, RULES.fits],
  ['a nested map that outlives its turn', { detachesMaps: true }, RULES.belongs]
] as const) {
  t.test(`the checks catch ${bug}`, async t => {
    for (let seed = 0; seed < 100; seed++) {
      if ((await mapsUnderFaults(options).runAsync(seed)).violation?.checker === rule) return void t.pass(rule)
    }
    t.fail(`${rule} was not seen broken`)
  })
}
