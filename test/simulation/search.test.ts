// The search takes two states with the same snapshot for one. That would hide runs if a program's snapshot left something out.
import t from 'tap'
import type { Boot } from '../../mesh/simulation/index.ts'
import { subjects } from './search/models.ts'
import { type Model, search } from './search/search.ts'
import { canonical } from './search/states.ts'

function snapshotsOf(model: Model, isMerging: boolean): string[] {
  const found = new Set<string>()
  const boot: Boot = host => {
    const program = model.boot(host)
    const snapshot = program.snapshot!.bind(program)
    program.snapshot = () => {
      found.add(canonical(snapshot()))
      return isMerging ? snapshot() : undefined
    }
    return program
  }
  search({ ...model, boot }, { faults: 1, delays: 0, crashes: 0 })
  return [...found].sort()
}

for (const name of ['register', 'voters', 'partition-passivations', 'job-voters', 'parts']) {
  t.test(`the search of ${name} reaches the same states if it tells all histories apart`, async t => {
    const { real } = subjects[name]!
    const [merged, all] = [snapshotsOf(real, true), snapshotsOf(real, false)]
    t.ok(merged.join('\n') === all.join('\n'), `${merged.length} of ${all.length} states of nodes`)
  })
}
