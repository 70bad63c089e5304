// starts processes
// Together with counts-*.test.ts, this kills a node under every registered strategy. A new strategy is tested here without any change.
import t from 'tap'
import { strategies } from '../../../training/strategies/index.ts'
import { COUNTED, testKillAndJoin } from '../strategies.ts'

t.setTimeout(1_200_000)
await testKillAndJoin(
  t,
  [...strategies.keys()].filter(name => !Object.values(COUNTED).flat().includes(name))
)
