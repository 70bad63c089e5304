import { setImmediate } from 'node:timers/promises'
import t from 'tap'
import { createRng } from '../../../../../common/index.ts'
import { Votes } from '../../../../../training/trainer/loops/devices/votes.ts'
import { testSeed } from '../../../../seed.ts'

function group(nodeCount: number, perNode: number, send) {
  const nodes = Array.from({ length: nodeCount }, (_, node) => Array.from({ length: perNode }, (_, i) => String(node * perNode + i)))
  const trainers = nodes.flat()
  const members = trainers.map(self => {
    const votes = new Votes(self, (to, message) => send(`${self}>${to}`, () => members[to].votes.receive(self, message)))
    const ending = new AbortController()
    votes.begin(1, trainers, ending.signal)
    return { votes, ending, cast: () => votes.cast(trainers, Float32Array.of(1000 - Number(self), Number(self)), nodes) }
  })
  return members
}

t.test('512 trainers vote through their 128 nodes', async t => {
  let messages = 0
  const members = group(128, 4, (_, deliver) => {
    messages++
    deliver()
  })
  const outcomes = await Promise.all(members.map(({ cast }) => cast()))
  t.same([...new Set(outcomes.map(String))], [`${1000 - 511},${(511 * 512) / 2}`])
  t.equal(messages, 128 * (127 + 2 * 3))
})

const seed = testSeed()
t.test(`all members enter the same collectives, wherever their generation ends (SEED=${seed})`, async t => {
  const rng = createRng(seed)
  const outcomes: number[][] = []
  for (let trial = 0; trial < 100; trial++) {
    const pending = []
    const members = group(3, 1 + rng.int(3), (link, deliver) => pending.push({ link, deliver }))
    const entered = members.map(async ({ cast, ending }) => {
      let count = 0
      while (!ending.signal.aborted && (await cast())) count++
      return count
    })
    for (await setImmediate(); pending.length > 0; await setImmediate()) {
      if (rng.int(30) === 0) members[rng.int(members.length)].ending.abort()
      const { link } = pending[rng.int(pending.length)]
      const oldest = pending.findIndex(message => message.link === link)
      pending.splice(oldest, 1)[0].deliver()
    }
    outcomes.push(await Promise.all(entered))
  }
  t.same(
    outcomes.filter(counts => new Set(counts).size > 1),
    []
  )
})
