// `npm run test:strategies [-- NAME …]`: kills and replaces a node under each of the named strategies, or under all. The name `learning`
// stands for simulations of what the strategies' defaults, sparse codecs and Byzantine trainers do to learning.
import t from 'tap'
import { testKillAndJoin } from '../test/faults/strategies.ts'
import { robust } from '../test/training/strategies/byzantine.ts'
import { defaults } from '../test/training/strategies/defaults.ts'
import { sparse } from '../test/training/strategies/learning.ts'
import { strategies, strategyNamed } from '../training/strategies/index.ts'

const LEARNING = 'learning'
const names = process.argv.length > 2 ? process.argv.slice(2) : [LEARNING, ...strategies.keys()]
const chosen = names.filter(name => name !== LEARNING).map(name => strategyNamed(name).name)
t.setTimeout(3_600_000)
if (chosen.length > 0) await testKillAndJoin(t, chosen)
if (names.includes(LEARNING)) {
  t.test('with its defaults, each strategy trains a language model well or gets a warning', { timeout: 3_000_000 }, defaults)
  t.test('top-k at 1 % recovers the dense result with error feedback, but not without it', sparse)
  t.test('under the inner-product attack, a classifier keeps its accuracy with centred clipping but loses it with Krum', robust)
}
