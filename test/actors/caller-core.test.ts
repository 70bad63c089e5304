import t from 'tap'
import { type CallerEvent, callerStep, createCallers } from '../../actors/calls/caller-core.ts'
import { createRng } from '../../common/index.ts'

t.test('calls that one node refuses together all go to the next node in the placement order', async t => {
  const state = createCallers()
  const step = (event: CallerEvent) => callerStep(state, event, { now: 0, random: createRng('calls') })
  for (const id of [1, 2, 3])
    t.match(step({ type: 'call', id, session: 'tally/x', idempotent: false, deadline: 100 }), [{ type: 'send', id, choice: 0 }])
  t.same(step({ type: 'refused', id: 1 }), [], 'none leaves before all have come back')
  t.same(step({ type: 'refused', id: 2 }), [])
  const sent = step({ type: 'refused', id: 3 })
  t.match(sent, [
    { type: 'send', id: 1, choice: 1 },
    { type: 'send', id: 2, choice: 1 },
    { type: 'send', id: 3, choice: 1 }
  ])
})

t.test('an overdue call ends, and the calls behind it continue', async t => {
  const state = createCallers()
  const step = (event: CallerEvent, now: number) => callerStep(state, event, { now, random: createRng('calls') })
  step({ type: 'call', id: 1, session: 'tally/x', idempotent: false, deadline: 100 }, 0)
  step({ type: 'call', id: 2, session: 'tally/x', idempotent: false, deadline: 1000 }, 0)
  t.same(step({ type: 'redirected', id: 2, node: 'b' }, 50), [], 'it waits for the first')
  t.same(step({ type: 'tick' }, 99), [])
  t.match(step({ type: 'tick' }, 100), [
    { type: 'fail', id: 1, reason: 'late' },
    { type: 'send', id: 2 }
  ])
  t.same(step({ type: 'tick' }, 101), [])
})

t.test('a lost idempotent call is retried with its old sequence number, or with a new one once no node knows the old one', async t => {
  const state = createCallers()
  const step = (event: CallerEvent) => callerStep(state, event, { now: 0, random: createRng('calls') })
  step({ type: 'call', id: 1, session: 'tally/x', idempotent: true, deadline: 100 })
  t.match(step({ type: 'lost', id: 1 }), [{ type: 'setTimer' }])
  t.match(step({ type: 'timer', id: 'tally/x' }), [{ type: 'send', id: 1, sequence: 1, again: true }])
  t.match(step({ type: 'lost', id: 1, answered: true }), [{ type: 'send', id: 1, sequence: 2, again: false }], 'at once')
  t.match(step({ type: 'lost', id: 1, answered: true }), [{ type: 'setTimer' }], 'what fails each time is tried ever later')
})
