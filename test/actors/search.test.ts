// The exhaustive search with tiny bounds. `npm run test:exhaustive` has the real ones.
import t from 'tap'
import type { Boot } from '../../mesh/simulation/index.ts'
import { subjects } from '../simulation/search/models.ts'
import { search } from '../simulation/search/search.ts'

const ONE_LOSS = { faults: 1, delays: 0, crashes: 0 }

for (const [name, progress, bug] of [
  ['owners', 'acked', 'a replica forgets its fence'],
  ['parts', 'committed', 'a generation ignores prepared steps']
] as const) {
  t.test(`with one fault, no run of ${name} breaks an invariant, unless ${bug}`, async t => {
    const { real, broken } = subjects[name]!
    const { violation, trace, observed } = search(real, ONE_LOSS)
    t.equal(violation, undefined, 'the real cores pass', { trace })
    t.ok(observed.has(progress))
    t.ok(search(broken[bug]!, ONE_LOSS).violation)
  })
}

t.test('the search reaches exactly the arrivals that its bounds allow', async t => {
  const arrivalsWithin = (faults: number, delays: number, crashes: number) => {
    const seen = new Set<string>()
    const boot: Boot = host => {
      let received = ''
      return {
        command: () => {
          for (const kind of 'xyz') host.send('b', { kind })
        },
        receive(_, { kind }) {
          received += kind
          seen.add(received)
        },
        timer() {},
        snapshot: () => received
      }
    }
    const script = [[{ type: 'command', node: 'a', name: 'send', details: {} } as const]]
    search({ nodes: ['a', 'b'], boot, checkers: () => [], script, waits: /$^/, retries: /$^/ }, { faults, delays, crashes })
    return [...seen].sort().join(' ')
  }
  t.equal(arrivalsWithin(0, 0, 0), 'x xy xyz')
  t.equal(arrivalsWithin(1, 0, 0), 'x xy xyz xz y yz')
  t.equal(arrivalsWithin(1, 0, 1), 'x xy xyz xz y yz z')
  t.equal(arrivalsWithin(1, 1, 0), 'x xx xxy xxyz xy xyx xyxz xyy xyyz xyz xyzx xyzy xyzz xz xzy y yx yxz yz yzx')
})
