import t from 'tap'
import { kindOf } from '../../actors/activation/index.ts'
import { actor, address } from '../../actors/index.ts'
import { AdmissionError } from '../../common/index.ts'
import { keyOn, Meshes, until } from './meshes.ts'

/** Sets up actors that can crash and actors that monitor them, and records the notifications. */
async function company(t: Parameters<typeof Meshes.of>[0]) {
  const meshes = await Meshes.of(t, ['a', 'b', 'c'])
  const downs: string[] = []
  const Worker = actor('worker', {
    restart: { backoff: 1 },
    calls: { ping: () => 'pong', crash: () => 'unheard' },
    async run({ inbox }) {
      for await (const message of inbox) {
        if (message.method === 'crash') throw new Error('out of order')
        await message.handle()
      }
    }
  })
  const Boss = actor('boss', {
    calls: {
      watch: (c, key: string) => c.monitor({ actor: 'worker', key }),
      tie: (c, key: string) => c.link({ actor: 'worker', key })
    },
    down: (_, { key, reason }) => {
      downs.push(`${key}: ${reason}`)
    }
  })
  for (const r of meshes.runtimes) for (const type of [Worker, Boss]) r.register(type)
  const crash = async (key: string) => {
    const worker = meshes.node('a').runtime.at(Worker, key)
    // This runs in its loop, after which its node knows about the monitor.
    await worker.call('ping')
    await worker.call('crash').catch(() => {})
  }
  return { meshes, downs, Worker, Boss, crash }
}

t.test('a monitor follows an actor that moves: the loss of its old node is ignored, and its crash is reported', async t => {
  const { meshes, downs, Worker, Boss, crash } = await company(t)
  const { runtime } = meshes.node('a')
  const [watched, tied] = Array.from({ length: 200 }, (_, i) => `w${i}`).filter(key => runtime.owner('worker', key) === 'b')
  const boss = runtime.at(Boss, keyOn(runtime, 'boss', 'a'))
  await boss.call('watch', watched!)
  await boss.call('tie', tied!)
  await until('both workers', () => [watched, tied].every(key => meshes.node('b').runtime.isActive(Worker, key!)))
  await meshes.node('b').runtime.drain()
  meshes.kill('b')
  await crash(watched!)
  await until('the crash to be told', () => downs.length > 0)
  t.same(downs, [`${watched}: worker/${watched}: out of order`])
  t.ok(runtime.isActive(Boss, boss.key), 'what it is linked to lives')
})

t.test('an actor keeps its monitors when it moves', async t => {
  const { meshes, downs, Worker, Boss, crash } = await company(t)
  const { runtime } = meshes.node('a')
  const key = keyOn(runtime, 'worker', 'a')
  await runtime.at(Boss, keyOn(runtime, 'boss', 'b')).call('watch', key)
  await until('the worker', () => runtime.isActive(Worker, key))
  await meshes.node('b').runtime.drain()
  meshes.kill('b')
  await crash(key)
  await until('the crash to be told', () => downs.length > 0)
  t.same(downs, [`${key}: worker/${key}: out of order`])
})

t.test('a deployed actor cannot link to a built-in actor, and the attempt neither wakes nor stops that actor', async t => {
  const downs: string[] = []
  const Own = actor('own', { calls: {} })
  const Guest = actor('guest', {
    calls: { tie: context => context.link(address('own', 'x')) },
    down: (_, { reason }) => {
      downs.push(reason)
    }
  })
  const kind = { ...kindOf(Guest.definition!, false), version: 'bundle' }
  const deployed = {
    kind: (name: string) => (name === 'guest' ? kind : undefined),
    checkTarget: () => {
      throw new AdmissionError('not for deployed code')
    },
    drain: async () => {},
    close: async () => {}
  }
  const meshes = await Meshes.of(t, ['a'], () => ({ deployed }))
  const { runtime } = meshes.node('a')
  runtime.register(Own)
  await runtime.at(Guest, 'x').call('tie')
  await until('the guest to be told', () => downs.length > 0)
  t.same(downs, ['it cannot be monitored: not for deployed code'])
  t.notOk(runtime.isActive(Own, 'x'))
  await until('the guest to stop, because its linked actor is gone', () => !runtime.isActive(Guest, 'x'))
})
