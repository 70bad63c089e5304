// What a vote copies from a device, and what a repair sends.
import t from 'tap'
import { stateHash } from '../../../../training/engines/arenas.ts'
import { DriftCheck } from '../../../../training/trainer/loops/drift.ts'
import { Generation } from '../../../../training/trainer/loops/generations-core.ts'
import { downloadForStart } from '../../../../training/trainer/loops/state-transfer.ts'
import { decodeMessage } from '../../../../training/trainer/network/messages.ts'
import { NO_DIGEST, StateName } from '../../../../training/trainer/run/state-name.ts'
import { jobOf } from '../../job/jobs.ts'

const job = jobOf()

/** The first letter of a trainer's name is its node. */
function generationOf(self: string, trainers: string[], resume: object) {
  const members = trainers.map(trainer => ({ trainer, node: trainer[0] }))
  return new Generation({ generation: 2, algorithm: 'allreduce', members, resume } as never, self)
}

async function downloaders(holders: string[], joiners: string[], digest = '0123456789abcdef') {
  const found = new Set<string>()
  for (const self of holders) {
    const toHost = async () => void found.add(self)
    const run: any = {
      job,
      progress: { step: 9 },
      engine: { script: { sharedState: {} }, device: { resident: { digest: async () => digest } } },
      device: { idle() {}, toHost },
      watchdog: { watch: (_: string, work: unknown) => work },
      hash: () => toHost().then(() => '01234567')
    }
    const name = Object.assign(new StateName(run), { isOnDevices: true, start: { step: 0, hash: '' } })
    const resume = { step: 9, hash: await name.forVote(), from: holders }
    await downloadForStart(run, generationOf(self, [...holders, ...joiners], resume), ['parameters', 'optimizer'])
  }
  return [...found]
}

t.test('a change of a group of GPUs copies the state to the host only on a donor', async t => {
  const holders = ['a1', 'a2', 'b1']
  t.same(await downloaders(holders, []), [])
  t.same(await downloaders(holders, ['b2']), ['b1'])
  t.equal((await downloaders(holders, ['c1'])).length, 1)
  t.same(await downloaders(holders, [], NO_DIGEST), holders, 'unless the devices cannot hash')
})

t.test('the repair of one scalar sends a small part of the state', async t => {
  const size = 500_000
  const transfers = new Map<string, PromiseWithResolvers<Uint8Array>>()
  const transfer = (key: string) => transfers.get(key) ?? transfers.set(key, Promise.withResolvers()).get(key)!
  let sent = 0
  const open = (self: string, other: string) => {
    const arenas = { parameters: new Float32Array(size).fill(1), optimizer: new Float32Array(size).fill(2) }
    const run = {
      ...{ job, arenas, sizes: { size, optimizer: size }, progress: { step: 9 }, stateName: {}, device: { changed() {} } },
      engine: { device: { resident: {}, copied: {} }, loop: {}, state: {} },
      hash: () => stateHash(arenas.parameters, arenas.optimizer),
      receiveState: (_: unknown, write: () => unknown) => write()
    }
    const channel = {
      message: (bytes: Uint8Array): void => reference.drift.requested(self, decodeMessage(bytes) as never),
      receive: async (id: string, into: Uint8Array) => into.set(await transfer(self + id).promise),
      async send(id: string, bytes: Uint8Array) {
        sent += bytes.length
        transfer(other + id).resolve(bytes)
      }
    }
    const updateKinds = { announce() {}, ask: async () => ['device'] }
    const init = { run, updateKinds, peers: { self, channel: () => channel }, reporter: { event() {} } }
    return { arenas, drift: new DriftCheck(init as never, generationOf(self, ['a', 'b'], { step: 0 })) }
  }
  const [reference, follower] = [open('a', 'b'), open('b', 'a')]
  follower.arenas.optimizer[300_000] = 5
  await follower.drift.begin()
  await follower.drift.check()
  t.ok(follower.arenas.optimizer.every(value => value === 2))
  t.ok(sent < (8 * size) / 50, `${sent} bytes`)
})
