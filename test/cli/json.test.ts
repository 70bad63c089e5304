// starts processes
import t from 'tap'
import { jobSpec } from '../../library/job-spec.ts'
import { goodFiles, goodRun } from './fake-node.ts'
import { RECORD_KEYS } from './json-keys.ts'
import { TestWorld } from './world.ts'

t.test('records have the keys that programs rely on', async t => {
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
    ['clean', 'run'],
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
    const known = RECORD_KEYS.get(type) ?? []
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
    [...RECORD_KEYS.keys()].filter(type => !seen.has(type) && !elsewhere.includes(type)),
    []
  )
})
