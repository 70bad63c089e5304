import t from 'tap'
import { type Diagnosis, PeerFaults } from '../../../training/trainer/network/peer-faults.ts'
import { ManualClock } from '../../manual-clock.ts'

const peers = ['a2', 'b1', 'c1', 'd1'].map(trainer => ({ trainer, node: trainer[0]!, endpoints: [] }))

/** A trainer on node `a`, whose probes to the `broken` trainers hang. */
function trainer(broken: string[]) {
  const clock = new ManualClock()
  const reports: Diagnosis[] = []
  const probe = (peer: string, _: string[], { signal }: { signal: AbortSignal }) =>
    new Promise<void>((resolve, reject) => (broken.includes(peer) ? signal.addEventListener('abort', reject) : resolve()))
  const faults = new PeerFaults({
    endpoint: { probe },
    clock,
    node: 'a',
    peers: () => peers,
    requestEviction: diagnosis => void reports.push(diagnosis)
  })
  return { clock, reports, faults }
}

t.test('a trainer that reaches other hosts blames only the peer with which it stalled', async t => {
  const { clock, reports, faults } = trainer(['b1', 'd1'])
  faults.report(['b1'], 'stalled')
  await clock.advance(6000)
  t.same(reports, [{ unreachable: ['b1'], reachable: ['c1'], reason: 'stalled' }])
})

t.test('a trainer that reaches no other host reports them all, and its own node is no witness', async t => {
  const { clock, reports, faults } = trainer(['b1', 'c1', 'd1'])
  faults.report(['b1'], 'stalled')
  await clock.advance(6000)
  t.same(reports, [{ unreachable: ['b1', 'c1', 'd1'], reachable: [], reason: 'stalled' }])
})

t.test('a timeout that ends after a partition has healed evicts no trainer', async t => {
  const { clock, reports, faults } = trainer([])
  faults.report(['b1', 'c1', 'd1'], 'nothing answers')
  await clock.advance(60_000)
  t.same(reports, [])
})

t.test('a peer that answers probes is reported when it stalls again soon', async t => {
  const { clock, reports, faults } = trainer([])
  for (const wait of [4000, 300_000, 15_000]) {
    faults.report(['b1'], 'stalled')
    await clock.advance(wait)
  }
  t.same(reports, [], 'two reports of one stall count once, and an old stall is forgotten')
  faults.report(['b1'], 'stalled')
  await clock.advance(0)
  t.match(reports, [{ unreachable: ['b1'], reachable: ['c1', 'd1'] }])
})

t.test('probation passes once all targets answer, and starts over the next time', async t => {
  const broken = ['c1']
  const { clock, faults } = trainer(broken)
  const heartbeat = async () => {
    faults.followProbation(peers)
    await clock.advance(6000)
    return faults.probationPassed
  }
  t.equal(await heartbeat(), false)
  broken.pop()
  t.equal(await heartbeat(), true)
  faults.followProbation(undefined)
  t.equal(faults.probationPassed, false)
})
