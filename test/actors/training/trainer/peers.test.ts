import t from 'tap'
import { Peers } from '../../../../actors/training/trainer/network/peers.ts'
import { AdmissionError, silentLogger } from '../../../../common/index.ts'
import type { BulkEndpoint } from '../../../../mesh/bulk/index.ts'

t.test('the reason why a peer is unreachable is remembered while it is in the group', async t => {
  const signal = new AbortController()
  const endpoint = {
    onChannel() {},
    allow() {},
    channel: () => undefined,
    connect: async () => {
      setImmediate(() => signal.abort())
      throw new AdmissionError('the certificate of a is from 1 hour in the future')
    }
  } as unknown as BulkEndpoint
  const peers = new Peers(endpoint, 'b', silentLogger)
  await t.rejects(peers.connect([{ trainer: 'a', endpoints: [] }], signal.signal))
  t.match(peers.problem('a'), /in the future/)
  peers.allow(['c'])
  t.equal(peers.problem('a'), undefined)
})
