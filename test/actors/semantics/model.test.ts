// runs long
// Compares generated actors with a model that knows no passivation. SEED and MODEL_RUNS select other and more histories.

import { equal } from 'node:assert/strict'
import * as fc from 'fast-check'
import t from 'tap'
import { kindOf } from '../../../actors/activation/index.ts'
import { testMesh } from '../../../actors/testing/index.ts'
import { testSeed } from '../../seed.ts'
import { Meshes } from '../meshes.ts'
import { Model, show } from './model.ts'
import { actorOf, histories, programs, specified, without } from './programs.ts'
import type { Step } from './subject.ts'

const seed = testSeed()
const numRuns = Number(process.env['MODEL_RUNS'] ?? 80)
t.comment(`seed ${seed}`)
t.setTimeout(120_000 + numRuns * 1000)

async function compare(actual: Promise<unknown>, expected: Promise<unknown>): Promise<void> {
  const [got, wanted] = await Promise.all([actual, expected].map(answer => answer.then(show, error => error.name)))
  equal(got, wanted)
}

t.test('passivations, kills and deployments are invisible to calls and timers', async () => {
  const events = histories('advance', 'advance', 'passivate', 'kill', 'deploy', 'upgrade')
  const property = fc.property(programs, events, fc.constantFrom('always', 'idle'), async (program, history, passivate) => {
    const model = new Model(program)
    const define = () => actorOf(program, model.version, 'fenced')
    const type = define()
    const mesh = testMesh([type], { now: 0, passivate })
    const call = (key: string, steps: Step[]) => compare(mesh.at(type, key).call('perform', steps), model.call(key, steps))
    try {
      for (const { event, key, steps, ms } of history) {
        if (event === 'upgrade') model.upgrade()
        if (event === 'call') await call(key, specified(program, steps))
        else if (event === 'passivate' || event === 'kill') await mesh[event](`subject/${key}`)
        else if (event !== 'advance') await mesh.deploy([define()])
        // The timers of a reentrant actor interleave in an order that is not specified.
        else if (program.style !== 'reentrant') await Promise.all([mesh.advance(ms), model.advance(ms)])
      }
      for (const [key, { timers }] of model.actors) {
        await call(key, [])
        const stored = (await mesh.getState(`subject/${key}`)).timers
        equal(show(stored.map(({ name, due }) => [name, due])), show([...timers].map(([name, { due }]) => [name, due])))
      }
    } finally {
      await mesh.close()
    }
  })
  await fc.assert(property, { seed, numRuns, includeErrorInReport: true })
})

t.test('moves between nodes and replication are invisible to calls', async t => {
  const events = histories('passivate', 'move', 'upgrade')
  const property = fc.property(programs, events, fc.constantFrom('soft', 'fenced'), async (program, history, identity) => {
    const model = new Model(program)
    const define = () => kindOf(actorOf(program, model.version, identity).definition!, identity === 'fenced')
    let kind = define()
    const deployed = { kind: () => kind, checkTarget: () => {}, drain: async () => {}, close: async () => {} }
    const staying = new Set(['a', 'b', 'c', 'd'])
    const meshes = await Meshes.of(t, [...staying], () => ({ deployed }))
    const runtime = () => meshes.node([...staying][0]!).runtime
    const type = actorOf(program, 1, identity)
    const call = (key: string, steps: Step[]) => compare(runtime().at(type, key).call('perform', steps), model.call(key, steps))
    try {
      for (const { event, key, steps } of history) {
        if (event === 'upgrade') model.upgrade()
        if (event === 'call') await call(key, without(['schedule'], specified(program, steps)))
        else if (event === 'move') {
          const owner = runtime().owner('subject', key)
          if (staying.size > 2 && staying.delete(owner)) await meshes.node(owner).runtime.drain()
        } else {
          kind = define()
          for (const node of meshes.runtimes) for (const known of model.actors.keys()) await node.deactivate(type, known)
        }
      }
      for (const key of model.actors.keys()) await call(key, [])
    } finally {
      await meshes.close()
    }
  })
  await fc.assert(property, { seed, numRuns: Math.ceil(numRuns / 8), includeErrorInReport: true })
})
