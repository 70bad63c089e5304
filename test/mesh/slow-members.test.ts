import t from 'tap'
import { createRng } from '../../common/index.ts'
import type { AgentContext } from '../../jobs/agent/local-job.ts'
import { vouchForSenders } from '../../jobs/agent/suspects.ts'
import { allowForLoad } from '../../mesh/busy-members.ts'
import type { Capabilities } from '../../mesh/capabilities/index.ts'
import { Membership } from '../../mesh/membership/index.ts'
import { overload } from '../../mesh/overload.ts'
import { ManualClock } from '../manual-clock.ts'

// The real machine's load must not change the times of the manual clock.
overload.factor = () => 1

/** Returns how long the node `a` takes to declare `b` dead, once no message passes between them. */
async function timeOfVerdict({ loads = { a: 1, b: 1 }, gradientsForMs = 0, refuses = false } = {}): Promise<number> {
  const clock = new ManualClock()
  const silentAt = 3000
  const published: Record<string, Partial<Capabilities>> = {}
  const start = (self: 'a' | 'b'): Membership => {
    const send = (to: string, bytes: Uint8Array) => clock.now() < silentAt && clock.setTimer(1, () => nodes[to]!.receive(self, bytes))
    const membership = new Membership({ self, ports: { clock, random: createRng(self), send } })
    const board = {
      get: (peer: string) => published[peer] as Capabilities,
      publish: (update: object) => Object.assign(published, { [self]: update })
    }
    allowForLoad({ board, membership, clock, overload: { load: () => loads[self], factor: () => 1 } })
    membership.start()
    return membership
  }
  const nodes: Record<string, Membership> = { a: start('a'), b: start('b') }
  const membership = nodes['a']!
  const host = { ready: true, call: async () => ({ traffic: { b: Math.min(clock.now(), silentAt + gradientsForMs), c: clock.now() } }) }
  const jobs = [{ workers: [{ host }] }]
  vouchForSenders({
    mesh: { membership, onMembers: membership.onChange.bind(membership) },
    clock,
    jobs,
    closed: new AbortController().signal
  } as unknown as AgentContext)
  membership.join(['b'])
  await clock.advance(silentAt)
  if (refuses) membership.refused('b', membership.member('b')!)
  while (membership.member('b')!.state !== 'dead' && clock.now() < 200_000) await clock.advance(100)
  return clock.now() - silentAt
}

t.test('a node that dies is declared dead in the usual time', async t => {
  t.ok((await timeOfVerdict()) <= 1700)
  t.ok((await timeOfVerdict({ loads: { a: 3.5, b: 3.5 } })) <= 1700)
  t.ok((await timeOfVerdict({ loads: { a: 9, b: 9 }, refuses: true })) <= 800, 'also on a busy machine, if its port is closed')
})

t.test('a suspect has more time if either machine is busy', async t => {
  for (const busy of ['a', 'b']) {
    const ms = await timeOfVerdict({ loads: { a: 1, b: 1, [busy]: 7 } })
    t.ok(ms > 3500 && ms < 5000, `${ms} ms`)
  }
})

t.test('a suspect stays a member while its gradients arrive, but not forever', async t => {
  const ms = await timeOfVerdict({ gradientsForMs: 20_000 })
  t.ok(ms > 20_000 && ms < 31_000, `${ms} ms`)
  t.ok((await timeOfVerdict({ gradientsForMs: Number.POSITIVE_INFINITY })) < 72_000)
})

t.test('a load that comes and goes is published once, and withdrawn after a long lull', async t => {
  const clock = new ManualClock()
  const published = []
  const load = () => (clock.now() < 60_000 && clock.now() % 4000 < 2000 ? 8 : 1)
  allowForLoad({ board: { publish: ({ load }) => published.push(load) }, membership: { onChange() {} }, clock, overload: { load } })
  await clock.advance(200_000)
  t.strictSame(published, [8, undefined])
})
