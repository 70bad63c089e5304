import { readdirSync, readFileSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { isDeepStrictEqual } from 'node:util'
import { gunzipSync } from 'node:zlib'
import t, { type Test } from 'tap'
import { openDataset } from '../../../datasets/index.ts'
import { BLOCK_BYTES, BlockCache } from '../../../datasets/storage/block-cache.ts'
import { createStorage, type DataStorage, type FileEntry, type StorageOptions } from '../../../datasets/storage/index.ts'
import { sharedKey } from '../../../datasets/storage/shared/manifest.ts'
import type { LocalJob } from '../../../jobs/agent/local-job.ts'
import { BulkReads } from '../../../mesh/index.ts'
import { BLOCK_PROTOCOL } from '../../../training/shared-data/block-fetcher.ts'
import { SharedData } from '../../../training/shared-data/shared-data.ts'
import { folder, node, recorder, together } from '../../mesh/fixtures.ts'
import { npy, writeCifarFolder, writeIdxFolder } from '../fixtures.ts'
import { drawImage } from '../image-fixtures.ts'
import { LARGE, storageContract, writeFiles } from './contract.ts'
import { serveFolder } from './servers.ts'

/** Starts a mesh whose first node owns the data. The data roots of the others hide all local files. */
async function startNodes(t: Test, count: number) {
  const started = [await node(t)]
  while (started.length < count) started.push(await node(t, { invite: started[0].mesh.invite() }))
  await together(...started)
  const nodes = started.map(({ mesh, directory, end }, index) => {
    const cache = join(directory, 'cache')
    const shared = new SharedData({ cache, ...(index > 0 && { dataRoots: [] }) })
    const closing = new AbortController()
    const state = { mesh, logger: recorder(), jobs: new Map<string, LocalJob>(), closed: closing.signal, folder: directory }
    const reads = new BulkReads(state)
    t.teardown(() => reads.close())
    shared.start({ ...state, store: { reads } })
    t.teardown(() => closing.abort())
    /** The peers that this node has requested blocks from. */
    const sources: string[] = []
    const { request } = mesh
    mesh.request = (peer, protocol, ...rest) => {
      if (protocol === BLOCK_PROTOCOL) sources.push(peer)
      return request(peer, protocol, ...rest)
    }
    return { ...state, shared, reads, cache, directory, sources, end }
  })
  /** Makes a job known to all nodes, and returns the storage options of its submission and of its trainers. */
  const submit = () => {
    const record = { job: `job${nodes[0].jobs.size}`, submitter: nodes[0].mesh.peer, spec: { shareData: true } }
    for (const { jobs, directory } of nodes) jobs.set(record.job, { record, folder: join(directory, record.job) } as unknown as LocalJob)
    const submission = nodes[0].shared.forSubmission(record.spec, { folder: join(nodes[0].directory, record.job) })
    return { job: record.job, submission, trainer: (index: number) => nodes[index].shared.forTrainer(record) }
  }
  return { nodes, submit }
}

function storageOf(t: Test, options: StorageOptions): DataStorage {
  const storage = createStorage(options)
  t.teardown(() => storage.close())
  return storage
}

t.test('shared data fulfills the storage contract', async t => {
  const { submit } = await startNodes(t, 2)
  const base = writeFiles(folder(t))
  // A trainer can only repeat the calls of a submission, so each call here is a job of its own.
  const owners = new WeakMap<FileEntry, DataStorage>()
  const replay = async <T>(call: (storage: DataStorage) => Promise<T>, filesOf: (result: T) => FileEntry[]) => {
    const { submission, trainer } = submit()
    const submitter = storageOf(t, submission)
    await submitter.writeManifest?.(filesOf(await call(submitter)))
    const storage = storageOf(t, trainer(1))
    const result = await call(storage)
    for (const file of filesOf(result)) owners.set(file, storage)
    return result
  }
  const create = (): DataStorage => ({
    list: location =>
      replay(
        storage => storage.list(location),
        listing => listing.files
      ),
    stat: location =>
      replay(
        storage => storage.stat(location),
        file => (file === undefined ? [] : [file])
      ),
    read: (file, ...rest) => owners.get(file)!.read(file, ...rest),
    localPath: file => owners.get(file)!.localPath(file),
    close: async () => {}
  })
  await storageContract(t, { base, create, write: (name, text) => writeFileSync(join(base, name), text) })
})

t.test('blocks are verified and passed on, and only the files of a live job are served', async t => {
  const { nodes, submit } = await startNodes(t, 3)
  const [owner, peer, joiner] = nodes
  const base = writeFiles(folder(t), { large: LARGE, 'private\u2028é': 'not part of the job', vocabulary: 'read while indexing' })
  const { job, submission, trainer } = submit()
  const submitter = storageOf(t, submission)
  const listing = await submitter.list(base)
  const [large, secret, vocabulary] = listing.files
  await submitter.read(vocabulary, 0, 1)
  await submitter.writeManifest?.([large])

  const [local, first, second] = nodes.map((_, index) => storageOf(t, trainer(index)))
  for (const storage of [local, first]) {
    t.same(await storage.list(base), listing)
    t.ok(LARGE.equals(await storage.read(large, 0, large.size)))
    t.equal((await storage.read(vocabulary, 0, 4)).length, 4)
    await t.rejects(storage.read(secret, 0, 1), { message: /not among the files/ })
  }
  t.same(owner.sources, [], "the submitter's trainers read its files directly")

  // This damage has a valid checksum, so only the signature reveals it.
  const cache = new BlockCache(peer.cache, 1e9)
  const key = `${sharedKey(owner.mesh.peer, large)}-3`
  await cache.put(key, (await cache.get(key))!.fill(0, 0, 10))
  await second.list(base)
  joiner.sources.length = 0
  t.ok(LARGE.equals(await second.read(large, 0, large.size)))
  const from = ({ mesh }: typeof owner) => joiner.sources.filter(source => source === mesh.peer).length
  t.same([from(peer), from(owner)], [Math.ceil(LARGE.length / BLOCK_BYTES), 1], 'only the damaged block comes from the submitter')
  t.match(joiner.logger.lines.join(), /is invalid: the signature/)

  const manifest = readFileSync(submission.manifest!, 'latin1')
  const lineOf = (name: string) => manifest.indexOf(`{"url":"${join(base, name)}`)
  const options = { bytes: BLOCK_BYTES, priority: 'awaited', signal: joiner.closed } as const
  const ask = ({ mesh }: typeof owner, request: object) =>
    joiner.reads.read(mesh.peer, BLOCK_PROTOCOL, { job, line: lineOf('large'), block: 0, ...request }, options)
  const refused = { name: 'NotFoundError' }
  for (const holder of [owner, peer]) {
    t.ok((await ask(holder, {})).length > BLOCK_BYTES)
    const requests = [{ line: lineOf('private') }, { line: lineOf('large') + 1 }, { block: 99 }, { job: 'unknown' }, { job: submit().job }]
    for (const request of requests) await t.rejects(ask(holder, request), refused, JSON.stringify(request))
    holder.jobs.get(job)!.result = { state: 'done', message: '', step: 1, samples: 1, finished: 0 }
    await t.rejects(ask(holder, {}), refused, 'the job has ended')
  }
})

t.test('datasets have the same fingerprint and samples when they are shared or remote', async t => {
  const { submit } = await startNodes(t, 2)
  const top = folder(t)
  await writeIdxFolder(join(top, 'idx'), { train: 10, test: 10, gzip: true })
  await writeCifarFolder(join(top, 'cifar'), 2)
  const database = gunzipSync(readFileSync(new URL('../lmdb/grey.mdb.gz', import.meta.url)))
  writeFiles(top, { 'lmdb/x_train_lmdb/data.mdb': database, 'lmdb/x_test_lmdb/data.mdb': database })
  for (const name of ['train/a', 'train/b', 'test/a'])
    writeFiles(top, {
      [`images/${name}/1.png`]: await drawImage(8, 8, 3, i => i + name.charCodeAt(6))
        .png()
        .toBuffer()
    })
  writeFiles(top, { text: 'the quick brown fox jumps over the lazy dog\n'.repeat(100) })
  const [x, y] = [npy([4, 2], Float32Array.of(1, 2, 3, 4, 5, 6, 7, 8)), npy([4], Int32Array.of(0, 1, 0, 1))]
  writeFiles(top, { 'npy/x_train.npy': x, 'npy/y_train.npy': y, 'npy/x_test.npy': x, 'npy/y_test.npy': y })
  const server = await serveFolder(t, top)
  const summary = async (uri: string, options: StorageOptions) => {
    const dataset = await openDataset(uri, options)
    try {
      return { fingerprint: dataset.fingerprint, batch: await dataset.train.load([1, 0]) }
    } finally {
      await dataset.close()
    }
  }
  for (const format of readdirSync(top)) {
    const { submission, trainer } = submit()
    const uri = `${format}:${join(top, format)}`
    const expected = await summary(uri, submission)
    t.ok(isDeepStrictEqual(await summary(uri, trainer(1)), expected), `shared ${format}`)
    const remote = await summary(`${format}:${server.url}/${format}`, {})
    t.ok(isDeepStrictEqual(remote.batch, expected.batch), `remote ${format}`)
  }
})
