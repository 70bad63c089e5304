import type { Test } from 'tap'
import { type OwnWorld, type Result, replayCommand, runScenario, type Scenario } from './scenario.ts'

/** This many seeds run twice, to show that a seed determines its run. */
const REPLAYED_SEEDS = 5

/** Runs seeds 0 to count − 1 and returns their results. A seed that violates an invariant fails the test with the command that replays it. */
export function passes(t: Test, scenario: Scenario | OwnWorld, count: number): Result[] {
  t.comment(`seeds 0 to ${count - 1} of ${scenario.name}`)
  const results: Result[] = []
  for (let seed = 0; seed < count; seed++) {
    const result = runScenario(scenario, seed)
    const again = seed < REPLAYED_SEEDS ? runScenario(scenario, seed) : result
    if (result.violation !== undefined) t.fail(`${result.violation.message}; ${replayCommand(result)}`)
    if (result.hash !== again.hash)
      t.fail(`two runs of seed ${seed} differ: traces ${result.hash} and ${again.hash}; ${replayCommand(result)}`)
    results.push(result)
  }
  t.pass(scenario.name)
  return results
}

/** Claims that `checker` catches a broken scenario within the first `seeds` seeds. */
export function caught(t: Test, scenario: Scenario | OwnWorld, seeds: number, checker: string): void {
  t.comment(`seeds 0 to ${seeds - 1} of ${scenario.name}`)
  for (let seed = 0; seed < seeds; seed++) {
    if (runScenario(scenario, seed).violation?.checker === checker) return void t.pass(checker)
  }
  t.fail(`${checker} was not seen broken`)
}
