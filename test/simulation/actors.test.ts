// Runs the actor protocols under faults. Each checker is also shown to catch a variant with one deliberate bug.
import t from 'tap'
import { mailboxStep } from '../../actors/activation/mailbox-core.ts'
import { supervisionStep } from '../../actors/activation/supervision-core.ts'
import { callerStep } from '../../actors/calls/caller-core.ts'
import { newestOf } from '../../actors/fenced/epoch-core.ts'
import { replicaStep } from '../../actors/fenced/replica-core.ts'
import type { placementOrder } from '../../actors/placement/placement.ts'
import { caught, passes } from './claims.ts'
import { runScenario } from './scenario.ts'
import { callsUnderFaults } from './scenarios/calls.ts'
import {
  actorsThatSleep,
  forcedRecovery,
  ownersUnderFaults,
  partitionsThatMove,
  partitionsThatSleep,
  votersThatChange
} from './scenarios/fenced.ts'
import { actorsOnTheMove } from './scenarios/placement.ts'
import { processesThatEnd } from './scenarios/supervision.ts'
import * as broken from './variants.ts'

t.test('under faults, calls stay in order, execute once and complete', async t => void passes(t, callsUnderFaults(), 25))

t.test('under faults, each epoch has one writer and no acknowledged write is lost', async t => void passes(t, ownersUnderFaults(), 15))

t.test('under faults, committed state follows a change of voters', async t => void passes(t, votersThatChange(), 15))

t.test('under faults, a passivated actor recovers everything that it wrote', async t => void passes(t, actorsThatSleep(), 15))

t.test('under faults, an actor in a partition loses no acknowledged write', async t => void passes(t, partitionsThatMove(), 15))

t.test('a write fails if its node was frozen and has not heard that an earlier one failed', async t => {
  t.equal(runScenario(partitionsThatMove(), 12521262).violation, undefined)
})

t.test('under faults, an actor that resumes from one replica loses no write', async t => void passes(t, partitionsThatSleep(), 15))

t.test('under faults, forced recovery continues after a majority is permanently lost', async t => void passes(t, forcedRecovery(), 15))

t.test('a claim that loses several messages in a row completes', async t => {
  t.equal(runScenario(forcedRecovery(), 265475451).violation, undefined)
})

t.test(
  'under faults, actors move as the membership changes and all callers find them on the same node',
  async t => void passes(t, actorsOnTheMove(), 6)
)

t.test('processes are restarted according to their policy', async t => void passes(t, processesThatEnd(), 20))

t.test('the checkers catch a mailbox that forgets what it has executed', async t => {
  const mailbox: typeof mailboxStep = (state, event) => {
    if (event.type !== 'arrived' || event.numbered === undefined) return mailboxStep(state, event)
    state.callers.clear()
    const request = `${event.numbered.request}, copy ${event.id}`
    return mailboxStep(state, { ...event, numbered: { ...event.numbered, request, again: false } })
  }
  caught(t, callsUnderFaults({ mailbox }), 10, 'no request id executed twice in an activation')
})

t.test('the checkers catch a mailbox that executes calls in arrival order', async t => {
  const mailbox: typeof mailboxStep = (state, event) => {
    if (event.type === 'arrived') state.callers.clear()
    return mailboxStep(state, event)
  }
  caught(t, callsUnderFaults({ mailbox }), 10, 'calls of one caller to one actor are executed in order')
})

t.test('the checkers catch a caller that attributes each refusal to the next node', async t => {
  const callers: typeof callerStep = (state, event, env) => {
    const call = event.type === 'refused' ? state.sessions.get(state.sessionNames.get(event.id) ?? '')?.calls.get(event.id) : undefined
    if (call !== undefined) call.choice = state.sessions.get(state.sessionNames.get(call.id)!)!.choice
    return callerStep(state, event, env)
  }
  caught(t, callsUnderFaults({ callers }), 10, 'no node of a placement is passed over')
})

t.test('the checkers catch a caller that ignores deadlines', async t => {
  const callers: typeof callerStep = (state, event, env) => (event.type === 'tick' ? [] : callerStep(state, event, env))
  caught(t, callsUnderFaults({ callers }), 10, 'every call ends in a reply, an error or its deadline')
})

t.test("the checkers catch a node that uses another node's epoch", async t => {
  caught(t, ownersUnderFaults({ owns: () => true }), 20, 'at most one writer an epoch')
})

t.test('the checkers catch a replica that forgets its fence', async t => {
  caught(t, ownersUnderFaults({ replica: broken.forgetsFence }), 20, 'epochs never decrease')
})

t.test('the checkers catch an owner that treats one replica as a majority', async t => {
  caught(t, ownersUnderFaults({ owner: broken.trustsOneReplica }), 40, 'acknowledged writes survive fewer than a quorum of crashes')
})

t.test('the checkers catch a replica that is dropped before the next owner has read it', async t => {
  caught(t, votersThatChange({ hasty: true }), 20, 'acknowledged writes survive fewer than a quorum of crashes')
})

t.test('the checkers catch an activation that accepts replies meant for its predecessor', async t => {
  caught(t, actorsThatSleep({ forgetful: true }), 100, 'acknowledged writes survive fewer than a quorum of crashes')
})

t.test('the checkers catch an owner that writes before its voters have the committed state', async t => {
  caught(t, votersThatChange({ owner: broken.skipsCopy }), 150, 'acknowledged writes survive fewer than a quorum of crashes')
})

t.test("the checkers catch a partition whose voters change before they have its actors' state", async t => {
  caught(t, partitionsThatMove({ partition: broken.changesVotersEarly }), 40, 'acknowledged writes survive fewer than a quorum of crashes')
})

t.test('the checkers catch an actor that resumes from a replica that has missed changes', async t => {
  caught(t, partitionsThatSleep({ reliable: () => true }), 40, 'acknowledged writes survive fewer than a quorum of crashes')
})

t.test('the checkers catch a recovery from an arbitrary replica', async t => {
  const newest: typeof newestOf = (epoch, reports) => newestOf(epoch, reports.slice(0, 1))
  caught(t, forcedRecovery({ newest }), 80, 'a forced recovery goes on with the newest copy that is left')
})

t.test('the checkers catch a replica that makes no promise for the epoch it holds', async t => {
  const replica: typeof replicaStep = (state, waiting, event) => {
    if (event.type === 'promise' && event.epoch <= state.held.epoch) return [{ type: 'refused', id: event.id }]
    return replicaStep(state, waiting, event)
  }
  caught(t, forcedRecovery({ replica }), 200, 'an actor goes on once a majority of its voters is whole')
})

t.test('the checkers catch a placement that depends on the order in which members joined', async t => {
  const order: typeof placementOrder = (_, __, members) => members.map(m => m.peer)
  caught(t, actorsOnTheMove({ order }), 5, 'equal views give equal owners')
})

t.test('the checkers catch nodes that keep actors they no longer own', async t => {
  caught(t, actorsOnTheMove({ stubborn: true }), 20, 'callers find an actor in one place after healing')
})

t.test('the checkers catch a supervisor that forgets its restarts or does not restart', async t => {
  const checker = 'a process that ends is started again, within the intensity of its policy'
  const forgetful: typeof supervisionStep = (state, event, env) => {
    if (event.type === 'exited') state.restarts = []
    return supervisionStep(state, event, env)
  }
  caught(t, processesThatEnd({ step: forgetful }), 20, checker)
  const idle: typeof supervisionStep = (state, event, env) => supervisionStep(state, event, env).filter(e => e.type !== 'start')
  caught(t, processesThatEnd({ step: idle }), 5, checker)
})
