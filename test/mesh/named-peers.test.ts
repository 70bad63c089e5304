import t from 'tap'
import { AdmissionError, createRng, silentLogger, UnreachableError } from '../../common/index.ts'
import { NamedPeers, type NamedPeersInit, resolveAddress } from '../../mesh/named-peers.ts'
import { ManualClock } from '../manual-clock.ts'

const at = (n: number): string => `/ip4/192.0.2.${n}/tcp/4001`

/** Starts looking up one name on a node whose own address is `at(1)`. The test sets what the name and the network answer. */
function start() {
  const clock = new ManualClock()
  const world = {
    records: [] as string[],
    members: [] as string[],
    answers: new Map<string, Error | { status: string }>(),
    dialed: [] as string[],
    warnings: [] as string[]
  }
  const connect = async (_: unknown, [address]: string[]) => {
    world.dialed.push(address)
    const answer = world.answers.get(address) ?? new UnreachableError('no answer')
    if (answer instanceof Error) throw answer
    return answer
  }
  const named = new NamedPeers({
    host: { addresses: () => [`${at(1)}/p2p/self`], peers: () => world.members, connect } as NamedPeersInit['host'],
    clock,
    random: createRng('named peers'),
    logger: { ...silentLogger, warn: message => world.warnings.push(message) },
    peers: ['/dns/nodes/tcp/4001', at(99)],
    wanted: () => world.members.map(address => ({ addresses: [`${address}/p2p/member`] })),
    resolve: async () => (world.records.length > 0 ? world.records : Promise.reject({ code: 'ENOTFOUND' }))
  })
  named.start()
  const dialedIn = (ms: number): Promise<string[]> => clock.advance(ms).then(() => [...new Set(world.dialed.splice(0))].sort())
  return { world, named, dialedIn }
}

t.test('the system resolves a name to its addresses, and other multiaddrs are unchanged', async t => {
  t.same(await resolveAddress('/dns4/localhost/tcp/7'), ['/ip4/127.0.0.1/tcp/7'])
  for (const address of [at(1), '/dns4/localhost/tcp/7/p2p/peer']) t.same(await resolveAddress(address), [address])
})

t.test('a name that does not resolve causes one warning, and its addresses are dialed once it does', async t => {
  const { world, named, dialedIn } = start()
  t.same(await dialedIn(20_000), [])
  t.same(world.warnings, ['the name nodes does not resolve (ENOTFOUND); the node keeps looking it up'])
  world.records = [at(1), at(2), at(3)]
  t.same(await dialedIn(2500), [at(2), at(3)], 'the node does not dial itself')
  named.stop()
  t.same(await dialedIn(20_000), [])
})

t.test('a node that has members dials the other addresses, unless they are connected or have just refused it', async t => {
  const { world, dialedIn } = start()
  const connection = { status: 'open' }
  world.members = [at(2)]
  world.answers.set(at(3), connection).set(at(4), new AdmissionError('another mesh'))
  world.records = [2, 3, 4, 5].map(at)
  t.same(await dialedIn(1000), [at(3), at(4), at(5)])
  t.same(await dialedIn(30_000), [at(5)])
  connection.status = 'closed'
  world.members = []
  t.same(await dialedIn(45_000), world.records)
})

t.test('a node dials only some addresses of a large name at a time', async t => {
  const { world, dialedIn } = start()
  world.records = Array.from({ length: 200 }, (_, i) => at(i + 2))
  t.equal((await dialedIn(400)).length, 16)
})
