import { readdirSync, readFileSync, statSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t, { type Test } from 'tap'
import { readBackup } from '../../cli/backup-file.ts'
import { MalformedError, NoQuorumError, UnreachableError } from '../../common/index.ts'
import { TestWorld } from './world.ts'

async function setUp(t: Test) {
  const world = new TestWorld()
  t.teardown(() => world.close())
  const node = await world.node('node', {})
  node.backupItems = [
    { bytes: Uint8Array.of(1, 2, 3), counts: { actors: 2 } },
    { warning: 'something is left out' },
    { bytes: Uint8Array.of(4, 5, 6), counts: { deployments: 1, jobs: 3 } }
  ]
  t.equal(await world.mesh('backup', 'mesh.backup'), 0)
  return { world, node, path: join(world.folder, 'mesh.backup') }
}

t.test('mesh restore sends the parts that mesh backup has written, in order', async t => {
  const { world, node, path } = await setUp(t)
  t.equal(statSync(path).mode & 0o777, 0o600)
  t.same(world.stderr.lines, ['warning: something is left out'])
  t.equal(await world.mesh('restore', 'mesh.backup', '--check'), 0)
  t.same(node.restored, [])
  t.equal(await world.mesh('restore', 'mesh.backup'), 0)
  t.same(node.restored, ['1,2,3', '4,5,6'])
  t.same(world.stdout.lines, [
    'wrote 2 actors, 1 deployment, 3 jobs and 0 job files to mesh.backup',
    'mesh.backup is whole and contains 2 actors, 1 deployment, 3 jobs and 0 job files from 2026-01-31T23:59:58.000Z',
    'restored 2 actors, 1 deployment, 3 jobs and 0 job files from 2026-01-31T23:59:58.000Z'
  ])
})

t.test('a file that is cut off or changed at any byte is refused', async t => {
  const { path } = await setUp(t)
  const whole = readFileSync(path)
  const accepted: string[] = []
  for (let at = 0; at < whole.length; at++) {
    for (const [damage, content] of Object.entries({ cut: whole.subarray(0, at), changed: whole.map((byte, i) => byte ^ +(i === at)) })) {
      writeFileSync(path, content)
      if (!((await readBackup(path).catch(error => error)) instanceof MalformedError)) accepted.push(`${damage} at ${at}`)
    }
  }
  t.same(accepted, [])
})

t.test('mesh restore refuses a bad file with one line and exit code 2, before it writes anything', async t => {
  const { world, node, path } = await setUp(t)
  const whole = readFileSync(path)
  const [start, frame] = ['gradmesh-backup 1\n'.length, 5 + 3 + 32]
  const files: [Uint8Array | string, RegExp][] = [
    [whole.subarray(0, -1), /is truncated/],
    [whole.subarray(0, start + 2 * frame), /is truncated/],
    [Buffer.concat([whole.subarray(0, start + frame), whole.subarray(start + 2 * frame)]), /is damaged at or after byte 58/],
    [Buffer.concat([whole, whole]), /is damaged/],
    ['gradmesh-backup 2\n', /has format version 2, but this release reads up to version 1/],
    ['', /is not a file of mesh backup/]
  ]
  for (const [content, message] of files) {
    writeFileSync(path, content)
    world.stderr.text = ''
    t.equal(await world.mesh('restore', 'mesh.backup'), 2)
    t.equal(world.stderr.lines.length, 1)
    t.match(world.stderr.text, message)
  }
  t.equal(await world.mesh('restore', 'absent.backup'), 2)
  t.same(node.restored, [])
})

t.test('a backup that fails halfway leaves the earlier file as it was', async t => {
  const { world, node, path } = await setUp(t)
  const earlier = readFileSync(path)
  node.backup = async function* () {
    yield node.backupItems[0]!
    throw new NoQuorumError('counter#7 cannot be read')
  }
  t.equal(await world.mesh('backup', 'mesh.backup'), 1)
  t.equal(world.stderr.lines.at(-1), 'error: counter#7 cannot be read')
  t.same(readFileSync(path), earlier)
  t.same(readdirSync(world.folder).sort(), ['gradmesh', 'mesh.backup'])
})

t.test('a restore that has left actors out exits with 1', async t => {
  const { world, node } = await setUp(t)
  node.restore = async () => ({ kept: [], withoutCode: ['cache/a', 'cache/b'] })
  t.equal(await world.mesh('restore', 'mesh.backup'), 1)
  t.match(world.stderr.lines.at(-1), /and 1 more could not be stored or started without code/)
})

t.test('a restore that fails says that it must be repeated', async t => {
  const { world, node } = await setUp(t)
  node.restore = () => Promise.reject(new UnreachableError('the node is closing'))
  t.equal(await world.mesh('restore', 'mesh.backup'), 1)
  t.same(world.stderr.lines.slice(1), ['warning: the restore is incomplete; repeat the command to finish it', 'error: the node is closing'])
})
