import { readdirSync, readFileSync, statSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t, { type Test } from 'tap'
import { NoQuorumError } from '../../common/index.ts'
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

t.test('mesh state list pages through the addresses', async t => {
  const { world, actors } = await setUp(t)
  actors.stored = ['a/1', 'b/1', 'b/2 x', 'b/3'].map(address => ({ address, version: 1 }))
  t.equal(await world.mesh('state', 'list', 'b/', '--limit', '2'), 0)
  t.match(world.stderr.text, "continue with --after 'b/2 x'")
  t.equal(await world.mesh('state', 'list', 'b/', '--after', 'b/2 x'), 0)
  t.same(world.stdout.lines, ['b/1', 'b/2 x', 'b/3'])
})

t.test('what mesh state export writes, mesh state import reads back unchanged', async t => {
  const { world, actors } = await setUp(t)
  const timers = [{ name: 'later', call: 'add', due: 5, argument: new Set([1n]) }]
  const stored = [{ address: 'counter/é', version: 2, state: { raw: Uint8Array.of(1), text: 'a\nb', type: 'end' }, timers }]
  actors.stored = stored
  t.equal(await world.mesh('state', 'export', 'out.jsonl'), 0)
  t.equal(statSync(join(world.folder, 'out.jsonl')).mode & 0o777, 0o600)
  actors.stored = [{ address: 'counter/é', version: 1 }]
  t.equal(await world.mesh('state', 'import', 'out.jsonl'), 0)
  t.match(world.stderr.text, 'counter/é already existed with other content, which was kept; pass --replace')
  t.equal(await world.mesh('state', 'import', 'out.jsonl', '--replace'), 0)
  t.strictSame(actors.stored, stored)
})

t.test('an export that fails halfway leaves the earlier file as it was', async t => {
  const { world, actors } = await setUp(t)
  writeFileSync(join(world.folder, 'out.jsonl'), 'earlier')
  actors.export = async function* () {
    yield* actors.stored
    throw new NoQuorumError('counter#7 cannot be read')
  }
  t.equal(await world.mesh('state', 'export', 'out.jsonl'), 1)
  t.same(world.stderr.lines, ['error: counter#7 cannot be read'])
  t.equal(readFileSync(join(world.folder, 'out.jsonl'), 'utf8'), 'earlier')
  t.same(readdirSync(world.folder).sort(), ['gradmesh', 'out.jsonl'])
  for (const path of ['absent/out.jsonl', 'gradmesh']) t.equal(await world.mesh('state', 'export', path), 2, path)
})

t.test('mesh state import refuses a truncated or invalid file before it writes anything', async t => {
  const { world, actors } = await setUp(t)
  actors.stored = []
  const [header, end] = ['{"type":"actor-export","format":1}\n', '{"type":"end"}\n']
  const line = (key: number) => `{"address":"counter/${key}","version":1,"state":{"n":1}}\n`
  const good = header + Array.from({ length: 2500 }, (_, key) => line(key)).join('')
  const files: [string | Uint8Array, RegExp][] = [
    ['', /is incomplete/],
    [good, /is incomplete/],
    [good.slice(0, -9), /line 2501: /],
    [`${good}{"address":"counter","version":1}\n${end}`, /line 2502: invalid actor address/],
    [`${good}{"address":"counter/b"}\n${end}`, /line 2502: invalid actor, version/],
    [good + line(7) + end, /line 2502: counter\/7 is also on line 9; keep only one/],
    [good + end + good, /line 2503: nothing may follow/],
    [header.replace('1', '2') + end, /format version 2/],
    [Uint8Array.of(0xff, 0xfe, 10), /is not a file of mesh state export/]
  ]
  for (const [content, message] of files) {
    writeFileSync(join(world.folder, 'in.jsonl'), content)
    t.equal(await world.mesh('state', 'import', 'in.jsonl'), 2)
    t.match(world.stderr.lines.at(-1), message)
  }
  for (const path of ['absent.jsonl', 'gradmesh']) t.equal(await world.mesh('state', 'import', path), 2, path)
  t.equal(world.stderr.lines.length, files.length + 2)
  t.same(actors.stored, [])
})
