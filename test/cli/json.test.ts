// starts processes
import { readFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { jobSpec } from '../../library/job-spec.ts'
import { goodFiles, goodRun } from './fake-node.ts'
import { TestWorld } from './world.ts'

/** The keys that docs/reference/json.md documents, by record type. Optional keys end in `?`. */
function promised(): Map<string, string[]> {
  const text = readFileSync(join(import.meta.dirname, '../../docs/reference/json.md'), 'utf8')
  const rows = text.split('\n').flatMap(line => {
    const [, type, , keys] = line.split('|').map(cell => cell.trim())
    if (type?.startsWith('`') !== true) return []
    return [[type.slice(1, -1), Array.from(keys!.replace(/\(.*?\)/g, '').matchAll(/`(\w+\??)`/g), match => match[1]!)] as const]
  })
  return new Map(rows)
}

t.test('records have the keys that the documentation promises', async t => {
  const keys = promised()
  t.ok(keys.size > 20)
  const world = new TestWorld()
  t.teardown(() => world.close())
  const node = await world.node('node', { events: goodRun(), files: goodFiles })
  await node.submit(jobSpec({ model: 'lenet', data: 'digits' }, '/'))
  const commands = [
    ['status'],
    ['jobs'],
    ['logs', 'job-1'],
    ['fetch', 'job-1', '--out', 'got'],
    ['train', '--model', 'lenet', '--data', 'digits', '--out', 'run'],
    ['stop', 'job-1'],
    ['pin', 'job-1'],
    ['retention'],
    ['allow', 'requirements'],
    ['rm', 'job-1'],
    ['invite'],
    ['invite', 'list'],
    ['invite', 'withdraw', '0a1b'],
    ['key', 'rotate', 'rotated.key'],
    ['actors'],
    ['ps'],
    ['doctor'],
    ['call', 'counter/a', 'add'],
    ['logs', 'counter/a'],
    ['policy'],
    ['env', 'counter', 'STEP=2'],
    ['recover', 'counter/a', '--force'],
    ['state', 'get', 'counter/a'],
    ['state', 'set', 'counter/a', '{}'],
    ['state', 'list'],
    ['state', 'export', 'actors.jsonl'],
    ['state', 'import', 'actors.jsonl'],
    ['backup', 'mesh.backup'],
    ['restore', 'mesh.backup'],
    ['kill', 'counter/a'],
    ['erase', 'counter/a'],
    ['undeploy', 'counter'],
    ['key', 'new', 'shared.key'],
    ['data', 'show', 'digits?train=20&test=10', '--no-sheet'],
    ['model', 'list'],
    ['model', 'show', 'lenet'],
    ['model', 'convert', 'lenet', 'lenet.yaml'],
    ['simulate', '--model', 'lenet', '--trainers', '2', '--strategy', 'allreduce', '--step-ms', '10'],
    ['compare', '--list'],
    ['revoke', 'Lost'],
    ['leave']
  ]
  for (const command of commands) await world.mesh(...command, '--json')
  const seen = new Set<string>()
  for (const { type, ...record } of world.stdout.records) {
    seen.add(type)
    const known = keys.get(type) ?? []
    t.same(
      Object.keys(record).filter(key => !known.includes(key) && !known.includes(`${key}?`)),
      [],
      `${type} has no other keys`
    )
    t.same(
      known.filter(key => !key.endsWith('?') && !(key in record)),
      [],
      `${type} has all of them`
    )
  }
  // The other record types need a mesh, a terminal or several minutes.
  const elsewhere = [
    'joined',
    'connected',
    'node-detached',
    'node-stopped',
    'job-recovered',
    'paused',
    'resumed',
    'values',
    'log',
    'deployed',
    'token',
    'named-token',
    'token-created',
    'token-revoked',
    'login',
    'logout',
    'action',
    'process',
    'plot',
    'run',
    'report',
    'started',
    'trial',
    'sweep',
    'test',
    'saved',
    'output',
    'verdict',
    'predictions',
    'features',
    'prediction',
    'export',
    'replicas',
    'serving',
    'http',
    'strategy',
    'member',
    'link',
    'measured',
    'pack',
    'drain',
    'usage',
    'answer',
    'stack'
  ]
  t.same(
    [...keys.keys()].filter(type => !seen.has(type) && !elsewhere.includes(type)),
    []
  )
})
