// Shows that each checker catches a variant of the protocol with one deliberate bug. The correct protocol passes the same seeds in
// simulation.test.ts.
import t from 'tap'
import { agreementStep } from '../../mesh/agreement/core.ts'
import { membershipStep } from '../../mesh/membership/core.ts'
import { caught } from './claims.ts'
import { duellingProposers } from './scenarios/agreement.ts'
import { busyForLong, healing, oneGoes } from './scenarios/membership.ts'
import * as broken from './variants.ts'

t.test('the checkers catch two decisions when the quorum is one less than a majority', async t => {
  const scenario = duellingProposers({ quorum: voters => Math.floor(voters / 2) })
  caught(t, scenario, 60, 'one decided value a register')
})

t.test('the checkers catch two decisions when a proposer ignores earlier votes', async t => {
  const scenario = duellingProposers({ step: broken.ignoresVotes })
  caught(t, scenario, 200, 'one decided value a register')
})

t.test('the checkers catch a promise that is sent before it is on disk and is lost in a crash', async t => {
  caught(t, duellingProposers({ lie: true }), 200, 'an acceptor never goes back on a promise')
})

t.test('the checkers catch an acceptor that votes at any ballot', async t => {
  const scenario = duellingProposers({ step: broken.votesAtAnyBallot })
  caught(t, scenario, 60, 'an acceptor never goes back on a promise')
})

t.test('the checkers catch a proposer that never retries and hangs after the network heals', async t => {
  const scenario = duellingProposers({
    step: (state, event, env) => agreementStep(state, event, env).filter(e => e.type !== 'setTimer' || !/^(resend|backoff)/.test(e.id))
  })
  caught(t, scenario, 60, 'proposals end after healing')
})

t.test('the checkers catch a crashed member that is never declared dead because suspicions do not expire', async t => {
  caught(t, oneGoes({ settings: { suspicionMin: 60_000 } }), 3, 'crashed members are declared within the bound')
})

t.test('the checkers catch a false declaration by a detector that mistakes its own stall for silence', async t => {
  const settings = { stallSlack: 1e9, probeTimeout: 260, directTimeout: 250, suspicionMin: 250, suspicionFactor: 1 }
  caught(t, busyForLong({ settings }, 1), 3, 'no member that lives is declared dead')
})

t.test('the checkers catch a false declaration of a member that does not refute suspicions', async t => {
  const scenario = busyForLong(
    {
      step(state, event, env) {
        if (event.type === 'message') event.message.records = event.message.records.filter(r => r.peer !== state.self.peer)
        return membershipStep(state, event, env)
      }
    },
    1
  )
  caught(t, scenario, 5, 'no member that lives is declared dead')
})

t.test('the checkers catch a lasting partition when dead members are never retried', async t => {
  const scenario = healing({ settings: { reconnectInterval: 1e9 } })
  // A node that restarts joins the members that it remembers, which would heal the partition.
  const { crash: _, ...troubles } = scenario.troubles
  caught(t, { ...scenario, troubles }, 10, 'live members find each other after healing')
})
