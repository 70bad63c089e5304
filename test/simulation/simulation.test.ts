import t from 'tap'
import { DeclaredInTime } from './checkers/declared-in-time.ts'
import { caught, passes } from './claims.ts'
import { runScenario } from './scenario.ts'
import { duellingProposers } from './scenarios/agreement.ts'
import { busyForLong, fullLink, healing, oneGoes } from './scenarios/membership.ts'

t.test('under faults, each register keeps one value and proposals complete', async t => void passes(t, duellingProposers(), 120))

t.test('a node with a full disk and two proposals for one key does not keep the majority from deciding', async t => {
  t.equal(runScenario(duellingProposers(), 40414140).violation, undefined)
})

t.test('members find each other again after all kinds of faults', async t => void passes(t, healing(), 20))

t.test(
  'no node is declared dead in ten minutes of busy event loops with stalls of up to 700 ms',
  async t => void passes(t, busyForLong(), 2)
)

t.test('in a busy mesh of five, all members detect a failure within 1.7 s at p99', async t => {
  const times: number[] = []
  for (const { checkers } of passes(t, oneGoes(), 75)) {
    for (const checker of checkers) if (checker instanceof DeclaredInTime) times.push(...checker.times)
  }
  t.equal(times.length, 300, 'four survivors each time')
  times.sort((a, b) => a - b)
  const p = (share: number) => times[Math.floor(share * (times.length - 1))]!
  t.comment(`p50 ${p(0.5).toFixed()} ms, p99 ${p(0.99).toFixed()} ms, max ${p(1).toFixed()} ms`)
  t.ok(p(0.99) <= 1700, `${p(0.99)} ms`)
})

t.test('a node whose gradients arrive stays a member, and its later death is detected in the usual time', async t => {
  passes(t, fullLink(), 20)
  caught(t, fullLink({ vouches: false }), 1, 'no member that lives is declared dead')
})

t.test('different seeds produce different traces', async t => {
  for (const scenario of [duellingProposers(), healing(), oneGoes()]) {
    const [first, other] = [1, 2].map(seed => runScenario(scenario, seed).hash)
    t.not(first, other, scenario.name)
  }
})
