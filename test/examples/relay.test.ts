import { readFileSync } from 'node:fs'
import t from 'tap'
import { createRng } from '../../common/index.ts'
import { checkStrategy } from '../../experiments/conformance/index.ts'
import { testSeed } from '../seed.ts'
import { World } from '../training/strategies/harness.ts'

// In a clone, `gradmesh` resolves only after a build.
const api = new URL('../../training/toolkit/api.ts', import.meta.url)
const folder = t.testdir({ 'relay.mts': readFileSync('examples/relay.ts', 'utf8').replace("'gradmesh'", `'${api}'`) })
const { default: relay } = await import(`${folder}/relay.mts`)

const seed = String(testSeed())
t.comment('seed', seed)

const names = (n: number) => Array.from({ length: n }, (_, i) => `t${i}`)

/** Creates trainers, each with a quadratic, whose minima are at 0, 1, 2 and so on. */
function world(n: number, label: string, loss = 0): World {
  const world = new World({
    strategy: relay,
    rng: createRng(`${seed}/${label}`),
    size: 4,
    tail: 3,
    latency: 10,
    computeTime: () => 100,
    loss,
    engine: {
      gradients({ name, arenas: { gradients, parameters } }) {
        for (let i = 0; i < 4; i++) gradients[i] = parameters[i] - Number(name.slice(1))
      },
      apply({ arenas: { gradients, parameters } }) {
        for (let i = 0; i < 4; i++) parameters[i] -= 0.005 * gradients[i]
      }
    }
  })
  for (const name of names(n)) world.add(name)
  world.group(1, names(n), () => 0)
  return world
}

const tell = (w: World, dead: string[]) => {
  for (const x of w.alive) w.give(x.name, { type: 'peers', alive: w.alive.map(y => y.name), dead })
}

t.test('the strategy that the docs walk through is one file of under 150 lines', async t => {
  t.ok(readFileSync('examples/relay.ts', 'utf8').trimEnd().split('\n').length < 150)
  t.throws(() => relay.create({ pull: 2 }), { name: 'InvalidParametersError', message: /'pull' of strategy 'relay' must be a number/ })
})

t.test('it imports only from gradmesh, and passes the conformance test', async t => {
  t.same(readFileSync('examples/relay.ts', 'utf8').match(/from '.*'/g), ["from 'gradmesh'"])
  await t.resolves(checkStrategy(relay))
})

t.test('it keeps replicas together at the minimum of the sum, through lost messages, a failure, a leave and a join', async t => {
  for (const loss of [0, 0.03]) {
    const w = world(5, `learn/${loss}`, loss)
    t.ok(w.run(() => w.alive.every(x => x.applied >= 100)))
    w.kill('t1')
    tell(w, ['t1'])
    w.give('t3', { type: 'leave' })
    t.ok(relay.settled(w.trainers.get('t3')!.state))
    w.kill('t3')
    tell(w, ['t3'])
    w.add('t5')
    w.group(1, ['t5'], () => 0, names(5))
    tell(w, [])
    const joiner = w.trainers.get('t5')!
    t.notOk(relay.settled(joiner.state))
    t.ok(w.run(() => joiner.applied >= 1000))
    // Trainers 0, 2, 4 and 5 are alive.
    const at = w.alive.map(x => x.arenas.parameters[0])
    t.ok(
      at.every(x => Math.abs(x - 11 / 4) < 0.8),
      `${loss}: ${at}`
    )
    for (const x of w.alive) x.lastStep = 0
    t.ok(
      w.run(() => w.alive.every(x => relay.settled(x.state))),
      'what is on its way arrives'
    )
  }
})

t.test('malformed messages cause no duplicate requests', async t => {
  const w = world(2, 'hostile')
  const rng = createRng(`${seed}/bytes`)
  const { state } = w.trainers.get('t0')!
  let receiving = 0
  for (let i = 0; i < 500; i++) {
    const body = Uint8Array.from({ length: rng.int(6) }, () => rng.int(256))
    for (const effect of relay.step(state, { type: 'message', from: ['t1', 'x'][rng.int(2)], body }, { now: 0, random: rng })) {
      receiving += effect.type === 'receive' ? 1 : effect.type === 'cancel' ? -1 : 0
    }
  }
  t.equal(receiving, 1)
})
