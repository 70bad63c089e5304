// runs long
import { createHash } from 'node:crypto'
import { existsSync, linkSync, mkdirSync, readdirSync, readFileSync, statSync, utimesSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t, { type Test } from 'tap'
import { contentId } from '../../../actors/content.ts'
import { ContentStore, type FetchOptions } from '../../../jobs/store/content-store.ts'
import { node, recorder, together } from '../../mesh/fixtures.ts'

const DATA = createHash('shake128', { outputLength: 12_345_678 }).digest()
const CONTENT = { cid: contentId(DATA), bytes: DATA.length }

/** Starts a mesh with a store on each node. */
async function startStores(t: Test, count: number, ports?: [number, number]) {
  const nodes = [await node(t)]
  while (nodes.length < count) nodes.push(await node(t, { invite: nodes[0].mesh.invite() }))
  await together(...nodes)
  return nodes.map(({ mesh, directory, end }) => {
    const [logger, partial] = [recorder(), join(directory, 'partial')]
    const store = new ContentStore({ mesh, logger, folder: partial, closed: new AbortController().signal, ports })
    for (const stop of store.start()) t.teardown(stop)
    const holders = () => nodes.map(other => other.mesh.peer)
    const path = (name: string) => join(directory, name)
    /** Returns whether the fetched file has the right bytes. */
    async function fetch(name = 'copy', options: Partial<FetchOptions> = {}): Promise<boolean> {
      await store.fetch(CONTENT, path(name), { name, holders, ...options })
      return readFileSync(path(name)).equals(DATA)
    }
    /** Serves the content, and returns the list of the offsets that were read. */
    function provide(data = DATA, before?: (offset: number) => Promise<void>): number[] {
      const offsets: number[] = []
      store.provide(CONTENT, async (offset, length) => {
        await before?.(offset)
        offsets.push(offset)
        return data.subarray(offset, offset + length)
      })
      return offsets
    }
    return { mesh, store, logger, partial, end, path, fetch, provide }
  })
}

t.test('a file comes from all of its holders, and its reader becomes one', async t => {
  const [first, second, reader, late] = await startStores(t, 4)
  const offsets = [first.provide(), second.provide()]
  t.ok(await reader.fetch())
  t.ok(offsets.every(list => list.length > 0))
  t.equal(new Set(offsets.flat()).size, offsets.flat().length, 'no piece is sent twice')
  t.ok(await late.fetch('copy', { holders: () => [reader.mesh.peer] }))
  t.same(readdirSync(reader.partial), [])
})

t.test('a file arrives from a node that has no port for data connections', async t => {
  const [holder, reader] = await startStores(t, 2, [1, 0])
  holder.provide()
  t.ok(await reader.fetch())
})

t.test('a transfer whose holder has died continues from another', async t => {
  const [dying, other, reader] = await startStores(t, 3)
  const halfway = Promise.withResolvers<void>()
  dying.provide(DATA, offset => (offset > DATA.length / 2 ? new Promise(() => {}) : Promise.resolve()))
  const failed = t.rejects(reader.fetch('copy', { onProgress: bytes => bytes > DATA.length / 2 && halfway.resolve() }))
  await halfway.promise
  await dying.mesh.stop()
  await failed
  t.notOk(existsSync(reader.path('copy')))
  const offsets = other.provide()
  t.ok(await reader.fetch())
  t.ok(Math.min(...offsets) > DATA.length / 2)
})

t.test('damaged bytes never become a file', async t => {
  const [damaged, sound, reader] = await startStores(t, 3)
  damaged.provide(Buffer.alloc(DATA.length))
  await t.rejects(reader.fetch(), { name: 'MalformedError' })
  t.notOk(existsSync(reader.path('copy')))
  t.match(reader.logger.lines.join(), `on ${damaged.mesh.peer} is damaged`)
  sound.provide()
  // A power cut can leave zeros in a partial file.
  mkdirSync(reader.partial, { recursive: true })
  writeFileSync(join(reader.partial, CONTENT.cid), Buffer.alloc(4096))
  t.ok(await reader.fetch())
  await t.rejects(reader.store.fetch({ cid: '../x', bytes: 1 }, reader.path('x'), { name: 'x', holders: () => [] }), /invalid content id/)
})

t.test("a node stores each content once, but never links to a user's file", async t => {
  const [{ store, path, fetch }] = await startStores(t, 1)
  const inode = (name: string) => statSync(path(name)).ino
  for (const name of ['shared', 'model', 'written']) writeFileSync(path(name), DATA)
  linkSync(path('model'), path('input'))
  await store.add(CONTENT, path('shared'), { isForeign: true })
  await store.add(CONTENT, path('input'))
  t.same(await Promise.all([fetch('first'), fetch('second')]), [true, true])
  await store.add(CONTENT, path('written'))
  t.same([inode('second'), inode('written')], [inode('first'), inode('first')])
  t.equal(new Set(['shared', 'model', 'first'].map(inode)).size, 3)
})

t.test('a good file does not become a link to a copy that was damaged without a trace', async t => {
  const [{ store, path, fetch }] = await startStores(t, 1)
  const writeOld = (data: Uint8Array) => {
    writeFileSync(path('old'), data)
    utimesSync(path('old'), 1000, 1000)
  }
  writeOld(DATA)
  await store.add(CONTENT, path('old'))
  writeOld(Buffer.alloc(DATA.length))
  writeFileSync(path('new'), DATA)
  await store.add(CONTENT, path('new'))
  t.ok(readFileSync(path('new')).equals(DATA))
  t.ok(await fetch(), 'the damaged copy is no longer used')
})

t.test('a file that has changed is no longer served', async t => {
  const [holder, reader] = await startStores(t, 2)
  writeFileSync(holder.path('shared'), DATA)
  await holder.store.add(CONTENT, holder.path('shared'), { isForeign: true })
  writeFileSync(holder.path('shared'), Buffer.alloc(DATA.length + 1))
  await t.rejects(reader.fetch(), { name: 'NotFoundError' })
  const patient = reader.fetch('copy', { patienceMs: 60_000 })
  setTimeout(() => holder.provide(), 200)
  t.ok(await patient, 'a patient reader waits for a holder')
})

t.test('readers that start together serve each other, and outlive one that gives up', async t => {
  const [holder, ...readers] = await startStores(t, 8)
  const holders = () => [holder.mesh.peer]
  const asked = new Set<string>()
  let allHaveAsked = Promise.withResolvers<void>()
  const addReader = holder.store.addReader.bind(holder.store)
  holder.store.addReader = (cid, peer) => {
    if (asked.add(peer).size === readers.length) allHaveAsked.resolve()
    addReader(cid, peer)
  }
  const offsets = holder.provide(DATA, () => allHaveAsked.promise)
  t.notOk((await Promise.all(readers.map(reader => reader.fetch('copy', { holders })))).includes(false))
  t.equal(offsets.filter(offset => offset === 0).length, 3, 'only three of seven begin at the holder')

  for (const { store, path } of readers) store.remove(path('copy'))
  asked.clear()
  allHaveAsked = Promise.withResolvers()
  const fetchUnlessFirst = ({ mesh, fetch }: (typeof readers)[number]) => {
    const stop = new AbortController()
    const onProgress = (bytes: number) => bytes > DATA.length / 2 && [...asked][0] === mesh.peer && stop.abort()
    return fetch('again', { holders, onProgress, signal: stop.signal }).catch(() => false)
  }
  t.equal((await Promise.all(readers.map(fetchUnlessFirst))).filter(Boolean).length, 6)
})
