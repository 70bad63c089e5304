// runs long
import { randomBytes } from 'node:crypto'
import { createReadStream, statSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { Snapshot } from '../../files/snapshots/snapshot.ts'
import type { Stored } from '../../files/snapshots/stored.ts'
import { call } from './client.ts'
import { serveWithTokens } from './people.ts'

const FILES = '/v1/jobs/job-1/files'

for (const proxied of [false, true]) {
  t.test(`the latest files of a script can be listed and downloaded${proxied ? ' through mesh ui' : ''}`, async t => {
    const folder = t.testdir({ 'model.safetensors': 'model' })
    const stored = (path: string, text: string): Stored => {
      const file = join(folder, randomBytes(8).toString('hex'))
      writeFileSync(file, text)
      return { entry: { path, type: 'file', bytes: text.length, modified: 0 }, file, offset: 0 }
    }
    // A file of this size stays in the first archive.
    const weights = randomBytes(400_000).toString('hex')
    const place = { folder, generation: 1 }
    const first = await Snapshot.EMPTY.write(place, {
      changed: [
        stored('project/out/best é.pt', weights),
        stored('project/log', 'one'),
        stored('project/old', 'x'),
        stored('earlier/a', 'x')
      ],
      removed: []
    })
    const link: Stored = { entry: { path: 'project/link', type: 'link', target: 'log', bytes: 0, modified: 0 }, file: '', offset: 0 }
    const { snapshot } = await first.snapshot.write(place, {
      changed: [stored('project/log', 'one two'), stored('output/score', '0.9'), stored('project/zero', ''), link],
      removed: ['project/old']
    })
    t.equal(snapshot.archives.length, 2)
    const names = ['model.safetensors', ...snapshot.archives.map(({ name }) => name)]
    const { node, person } = await serveWithTokens(t, { proxied })
    const kept: string[] = []
    node.files = async () => names.map(name => ({ name, bytes: statSync(join(folder, name)).size, cid: name }))
    node.file = async function* (_, name, { offset = 0, purpose }: { offset?: number; purpose?: string } = {}) {
      if (purpose !== 'temporary') kept.push(name)
      yield* createReadStream(join(folder, name), { start: offset })
    }
    const owner = person('alice', 'submit')
    const list = async (query: string) => JSON.parse((await call(owner, FILES + query)).text).map(({ name }: { name: string }) => name)
    const get = (name: string, headers = {}) => call(owner, `${FILES}/${encodeURIComponent(name)}?unpacked=true`, { headers })

    const expected = {
      'model.safetensors': 'model',
      'project-files/log': 'one two',
      'project-files/out/best é.pt': weights,
      'project-files/zero': '',
      'output/score': '0.9'
    }
    t.same(await list(''), names)
    t.same(await list('?unpacked=true'), Object.keys(expected))
    for (const [name, text] of Object.entries(expected)) t.ok((await get(name)).text === text, name)
    t.equal((await get('project-files/log', { range: 'bytes=4-5' })).text, 'tw')
    for (const name of ['project-files/old', 'project-files/link']) t.equal((await get(name)).status, 404, name)
    t.same(kept, ['model.safetensors'], 'one file of a snapshot does not make the snapshot count as fetched')
  })
}

t.test('a log whose parts are in two archives is served whole, and the archives as they are stored', async t => {
  const text = `${'line\n'.repeat(200_000)}last\n`
  const folder = t.testdir({ log: text })
  const upTo = (bytes: number, storage?: 'tail') => ({
    changed: [{ entry: { path: 'project/log', type: 'file', bytes, modified: 0 }, file: join(folder, 'log'), offset: 0, storage }],
    removed: []
  })
  const first = await Snapshot.EMPTY.write({ folder, generation: 1 }, upTo(1e6))
  const second = await first.snapshot.write({ folder, generation: 1 }, upTo(text.length, 'tail'))
  const { node, person } = await serveWithTokens(t, { proxied: false })
  node.files = async () => [first, second].map(({ name }) => ({ name, bytes: statSync(join(folder, name)).size, cid: name }))
  node.file = async function* (_, name, { offset = 0 } = {}) {
    yield* createReadStream(join(folder, name), { start: offset })
  }
  const get = async (path: string) => (await call(person('ada', 'admin'), FILES + path)).text
  t.match(JSON.parse(await get('')), [{ name: first.name }, { name: second.name }])
  t.ok((await get('/project-files%2Flog?unpacked=true')) === text)
})
