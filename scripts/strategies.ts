// What is too long for `npm test`: what codecs and liars do to learning, simulated, and every exchange strategy on three real
// nodes, one killed and one added: `npm run test:strategies [-- NAME …]`, with `learning` for the first.
import t from 'tap'
import { robust } from '../test/actors/training/strategies/byzantine.ts'
import { sparse } from '../test/actors/training/strategies/learning.ts'
import { killAndJoin, sweep } from '../test/processes/strategies.ts'

const LEARNING = 'learning'
const names = process.argv.slice(2)
for (const known of names)
  if (known !== LEARNING && !sweep.some(s => s.strategy === known)) throw new Error(`no strategy of the sweep is called '${known}'`)
const wanted = (name: string) => names.length === 0 || names.includes(name)
// Some twenty strategies of up to three minutes each
t.setTimeout(3_600_000)
if (wanted(LEARNING)) {
  t.test('top-k at 1 % recovers the dense result with error feedback, and without it does not', sparse)
  t.test("a classifier's accuracy under the inner-product attack: centred clipping holds, Krum falls", robust)
}
for (const one of sweep) {
  if (wanted(one.strategy)) t.test(`${one.strategy} on three processes, one killed, one added`, async t => await killAndJoin(t, one))
}
