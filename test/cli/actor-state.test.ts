import { writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t, { type Test } from 'tap'
import { TestWorld } from './world.ts'

async function setUp(t: Test) {
  const world = new TestWorld()
  t.teardown(() => world.close())
  return { world, actors: (await world.node('node', {})).actors }
}

t.test('what mesh state get prints, mesh state set reads back unchanged', async t => {
  const { world, actors } = await setUp(t)
  const typed = [new Map([[1n, new Set([new Date(5)])]]), Float32Array.of(0.1, Number.NaN), BigInt64Array.of(-(2n ** 63n)), { $Map: 1 }]
  const state = {
    n: Number.NaN,
    low: -Infinity,
    raw: new Uint8Array([1, 2]),
    list: [undefined, null],
    lookalike: { $bytes: 'text' },
    typed
  }
  actors.state = state
  t.equal(await world.mesh('state', 'get', 'counter/a'), 0)
  t.match(world.stdout.text, '"n":{"$number":"NaN"}')
  writeFileSync(join(world.folder, 'state.json'), world.stdout.text)
  actors.state = null
  t.equal(await world.mesh('state', 'set', 'counter/a', '--file', join(world.folder, 'state.json')), 0)
  t.strictSame(actors.state, state)
})

t.test('wrong input to mesh state set exits with 2 and changes nothing', async t => {
  const { world, actors } = await setUp(t)
  const before = actors.state
  for (const args of [
    [],
    ['{n'],
    ['{}', '--file', 'x'],
    ['--file', 'absent.json'],
    ['{"raw":{"$bytes":"!"}}'],
    ...['{"$Int8Array":[128]}', '{"$Float32Array":["1"]}', '{"$Map":[[1]]}', '{"$Date":"2026-01-31T12:00"}', '{"$BigInt":"1.5"}'].map(v => [
      v
    ]),
    ['{}', '--state-version', '0']
  ]) {
    t.equal(await world.mesh('state', 'set', 'counter/a', ...args), 2, args.join(' '))
  }
  t.equal(actors.state, before)
})

t.test('mesh kill says whether there was an activation', async t => {
  const { world } = await setUp(t)
  for (const address of ['counter/a', 'counter/idle']) t.equal(await world.mesh('kill', address), 0)
  t.match(world.stdout.lines, [/counter\/a was killed/, /counter\/idle is not active/])
})

t.test('mesh policy --add keeps the existing grants', async t => {
  const { world, actors } = await setUp(t)
  actors.granted = { network: ['mailer', 'crawler'], read: [{ name: 'a', path: '/a' }] }
  t.equal(await world.mesh('policy', '--network', 'crawler,new', '--read', 'b=/b', '--add', '--json'), 0)
  t.match(world.stdout.records, [{ network: ['mailer', 'crawler', 'new'], read: [{ name: 'a' }, { name: 'b' }] }])
  t.equal(await world.mesh('policy', '--add'), 2)
})
