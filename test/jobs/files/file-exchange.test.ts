// starts processes
import { hash } from 'node:crypto'
import {
  appendFileSync,
  existsSync,
  globSync,
  linkSync,
  mkdirSync,
  readFileSync,
  statSync,
  symlinkSync,
  utimesSync,
  writeFileSync
} from 'node:fs'
import { dirname, join } from 'node:path'
import { buffer, text } from 'node:stream/consumers'
import { setTimeout as sleep } from 'node:timers/promises'
import { decode } from 'cborg'
import t, { type Test } from 'tap'
import { NotFoundError, silentLogger, systemClock } from '../../../common/index.ts'
import { snapshotFile } from '../../../files/snapshots/names.ts'
import { Locator } from '../../../files/working/locator.ts'
import { needsCopy } from '../../../jobs/agent/drain-status.ts'
import type { LocalJob } from '../../../jobs/agent/local-job.ts'
import { checkpointFiles, checkpointName } from '../../../jobs/checkpoint-names.ts'
import { Files } from '../../../jobs/files/file-exchange.ts'
import { mainFilesOf } from '../../../jobs/files/listing.ts'
import { completeCheckpoints, offersOf } from '../../../jobs/files/offers.ts'
import { findInPieces, listWholeFiles, readPieces } from '../../../jobs/files/whole-files.ts'
import { MIN_FREED_BYTES, SpareCopies } from '../../../jobs/retention/spare-copies.ts'
import { ContentStore } from '../../../jobs/store/content-store.ts'
import type { Mesh } from '../../../mesh/index.ts'
import { Meshes, until } from '../../actors/meshes.ts'
import { jobOf, localJob, tableOf } from '../../training/job/jobs.ts'

const name = 'checkpoints/00000001/manifest.json'

t.test('only the newest checkpoint of an ended job is offered', async t => {
  const [reader, holder] = await readerAndHolder(t)
  const names = [1, 2, 3].flatMap(n => [`checkpoints/${n}/manifest.json`, `checkpoints/${n}/state.safetensors`])
  for (const name of names) {
    mkdirSync(join(holder.job.folder, name, '..'), { recursive: true })
    writeFileSync(join(holder.job.folder, name), name)
  }
  await holder.files.offer(holder.job, names)
  const offered = () => reader.files.list(reader.job).map(file => file.name)
  t.same(offered(), names)
  holder.job.result = { state: 'done', message: '', step: 3, samples: 3, finished: 0 }
  await holder.files.sweep()
  t.same(offered(), names.slice(4))
  holder.job.result = { ...holder.job.result, state: 'stopped', checkpoint: '1', branch: 'a' }
  await holder.files.offer(holder.job, [])
  t.same(offered(), names.slice(4), 'a stop on another branch does not name a checkpoint of this one')
})

t.test('a reader gets the new content of a file that its holder rewrites during the request', async t => {
  const [reader, holder] = await readerAndHolder(t)
  const write = async (text: string) => {
    mkdirSync(join(holder.job.folder, name, '..'), { recursive: true })
    writeFileSync(join(holder.job.folder, name), text)
    await holder.files.offer(holder.job, [name])
  }
  await write('first')
  beforeNextRequest(reader, () => write('second'))
  const parts: Uint8Array[] = []
  for await (const part of reader.files.read(reader.job, name)) parts.push(part)
  t.equal(Buffer.concat(parts).toString(), 'second')
  const absent = reader.files.read(reader.job, 'checkpoints/00000002/manifest.json')
  await t.rejects(absent.next(), NotFoundError)
})

t.test('the resume point is read from manifests alone, among checkpoints whose tensors a live node holds', async t => {
  const [reader, holder] = await readerAndHolder(t)
  const names = (step: number) => ['state.safetensors', 'manifest.json'].map(file => `checkpoints/0000000${step}/${file}`)
  for (const step of [1, 2, 3]) {
    mkdirSync(join(holder.job.folder, `checkpoints/0000000${step}`), { recursive: true })
    for (const file of names(step)) writeFileSync(join(holder.job.folder, file), JSON.stringify({ step, epoch: 0, position: step }))
  }
  await holder.files.offer(holder.job, [...names(1), ...names(2), names(3)[1]!])
  t.match(await reader.files.beginning(reader.job), { step: 2, checkpoint: '00000002' })
  t.strictSame([...reader.job.files.keys()], [names(2)[1]])
})

t.test('after a restart of the whole mesh a job waits for the node that holds a newer checkpoint', async t => {
  const [reader, holder] = await readerAndHolder(t)
  const offer = async (party: Party, step: number) => {
    const names = checkpointFiles(`0000000${step}`)
    mkdirSync(join(party.job.folder, names[0]!, '..'), { recursive: true })
    for (const file of names) writeFileSync(join(party.job.folder, file), JSON.stringify({ step, epoch: 0, position: step }))
    await party.files.offer(party.job, names)
  }
  await offer(holder, 2)
  reader.mesh.alive = () => ['a']
  t.match(await reader.files.beginning(reader.job), { step: 0 }, 'one that is known to be dead is not waited for')
  reader.mesh.missing = () => ['b']
  const waits = { name: 'UnreachableError', message: 'waiting for node b, which holds checkpoint 00000002' }
  await t.rejects(reader.files.beginning(reader.job), waits)
  await offer(reader, 1)
  await t.rejects(reader.files.beginning(reader.job), waits)
  const now = performance.now()
  t.intercept(performance, 'now', { value: () => now + 60_000 })
  t.match(await reader.files.beginning(reader.job), { step: 1 }, 'but not for ever')
})

t.test('a model is offered once another node has a copy of it', async t => {
  const [other, holder] = await readerAndHolder(t)
  mkdirSync(holder.job.folder, { recursive: true })
  writeFileSync(join(holder.job.folder, 'model.onnx'), 'a model')
  for (const stop of other.files.start()) t.teardown(stop)
  await holder.files.offer(holder.job, ['model.onnx'])
  t.ok(existsSync(join(other.job.folder, 'model.onnx')))
})

t.test('a drain of the submitter waits for the copy of the results with which a script has ended', async t => {
  const [other, submitter] = await readerAndHolder(t, { ...jobOf({ scriptArgs: [] }), submitter: 'b' })
  const { job, files, mesh } = submitter
  mesh.alive = () => ['a', 'b']
  const contents = { 'model.safetensors': 'a model', 'pretrained/config.json': '{}', 'pretrained/model.safetensors': Buffer.alloc(2 ** 23) }
  const names = Object.keys(contents)
  mkdirSync(join(job.folder, 'pretrained'), { recursive: true })
  for (const [name, content] of Object.entries(contents)) writeFileSync(join(job.folder, name), content)
  await files.offer(job, names, { isLast: true })
  job.result = { state: 'done', message: '', step: 1, samples: 1, finished: Date.now() }
  t.ok(needsCopy(submitter, job, 'b'), 'a drain waits for it')

  for (const stop of other.files.start()) t.teardown(stop)
  await files.offer(job, [])
  t.ok(await files.copied(job, names))
  t.notOk(needsCopy(submitter, job, 'b'))
})

t.test('a reader that cancels a transfer does not fail other readers of the same file', async t => {
  const [reader, holder] = await readerAndHolder(t)
  mkdirSync(join(holder.job.folder, name, '..'), { recursive: true })
  writeFileSync(join(holder.job.folder, name), '{}')
  await holder.files.offer(holder.job, [name])
  const asked = Promise.withResolvers<void>()
  const giveUp = new AbortController()
  beforeNextRequest(reader, async () => {
    asked.resolve()
    await new Promise((_, reject) => giveUp.signal.addEventListener('abort', () => reject(new Error('given up'))))
  })
  const first = reader.files.read(reader.job, name, giveUp.signal).next()
  await asked.promise
  const second = reader.files.read(reader.job, name).next()
  giveUp.abort()
  await t.rejects(first)
  t.equal(Buffer.from((await second).value!).toString(), '{}')
})

t.test('partial files of a killed process are removed when their job becomes known', async t => {
  const [reader] = await readerAndHolder(t)
  const folder = join(reader.job.folder, 'checkpoints/00000001')
  mkdirSync(folder, { recursive: true })
  for (const file of ['manifest.json', 'state.safetensors.77.part']) writeFileSync(join(folder, file), '{}')
  const download = join(t.testdirName, 'data/archive.part')
  mkdirSync(dirname(download))
  writeFileSync(download, '')
  symlinkSync(dirname(download), join(reader.job.folder, 'data'))
  await reader.files.discover(reader.job)
  t.notOk(existsSync(join(folder, 'state.safetensors.77.part')))
  t.ok(existsSync(download), "a link in a project does not lead to the deletion of the user's files")
  t.same([...reader.job.files.keys()], [name])
})

for (const [kind, namesOf] of [
  ['checkpoint', (version: number) => checkpointFiles(`0000000${version}`)],
  ['snapshot', (version: number) => [`snapshots/${String(version).padStart(20, '0')}.safetensors`]]
] as const) {
  t.test(`a replica finishes the ${kind} that it has begun, and then skips to the newest`, async t => {
    const [replica, holder] = await readerAndHolder(t)
    for (const stop of replica.files.start()) t.teardown(stop)
    beforeNextRequest(replica, async () => {
      for (const version of [2, 3, 4]) await save(holder, namesOf(version))
    })
    await save(holder, namesOf(1))
    await until('the newest is copied', () => namesOf(4).every(name => replica.job.files.has(name)))
    t.same([...replica.job.files.keys()].sort(), [...namesOf(1), ...namesOf(4)].sort())
    t.ok(await holder.files.copied(holder.job, namesOf(2)), 'a later version stands for a skipped one')
  })
}

t.test('once the job has ended, a replica gives up the checkpoint that the last one has replaced', async t => {
  const [replica, holder] = await readerAndHolder(t)
  for (const stop of replica.files.start()) t.teardown(stop)
  const [first, last] = [1, 2].map(step => checkpointFiles(checkpointName(step)))
  beforeNextRequest(replica, async () => {
    replica.job.result = { state: 'done', message: '', step: 2, samples: 2, finished: 0 }
    await save(holder, last)
    await until('the last one is copied', () => last.every(name => replica.job.files.has(name)))
  })
  await save(holder, first)
  await until('the last one is copied', () => last.every(name => replica.job.files.has(name)))
  t.notOk(first.every(name => replica.job.files.has(name)))
})

/** Returns two nodes, of which the first keeps replicas. `begin` and `end` do what its trainer would. */
async function replicaWithMirrors(t: Test) {
  const [replica, holder] = await readerAndHolder(t)
  for (const stop of replica.files.start()) t.teardown(stop)
  const bytes = 2 ** 21
  const stateOf = (step: number) => checkpointFiles(checkpointName(step))[0]!
  const begin = (step: number) =>
    replica.files.beginMirror(replica.job, { checkpoint: checkpointName(step), slot: 'a/cpu0', holder: 'b', bytes })
  const end = async (step: number, path: string | null, fill = stateOf(step)) => {
    mkdirSync(dirname(path!), { recursive: true })
    writeFileSync(path!, Buffer.alloc(bytes, fill))
    const { ino } = statSync(path!)
    await replica.files.endMirror(replica.job, checkpointName(step))
    return ino
  }
  const offer = (step: number) => save(holder, checkpointFiles(checkpointName(step)), bytes)
  const copyOf = async (step: number) => {
    const isDone = () => replica.job.files.has(stateOf(step)) && globSync('.mirrors/*', { cwd: replica.job.folder }).length === 0
    await until('the copy, and the removal of the mirror', isDone)
    const path = join(replica.job.folder, stateOf(step))
    t.ok(readFileSync(path).equals(Buffer.alloc(bytes, stateOf(step))))
    return statSync(path)
  }
  return { replica, stateOf, begin, end, offer, copyOf }
}

t.test("a replica takes its own trainer's copy of a checkpoint, whether that comes before the offer or after it", async t => {
  const { replica, stateOf, begin, end, offer, copyOf } = await replicaWithMirrors(t)
  const first = await begin(1)
  t.equal(await begin(1), null, 'one trainer of a node writes it')
  const early = await end(1, first)
  t.same([...replica.job.files.keys()], [], 'a mirror is not offered')
  await offer(1)
  t.has(await copyOf(1), { ino: early, nlink: 1 })

  const second = await begin(2)
  await offer(2)
  await until('the manifest', () => replica.job.files.has(`checkpoints/${checkpointName(2)}/manifest.json`))
  t.notOk(replica.job.files.has(stateOf(2)))
  const late = await end(2, second)
  t.has(await copyOf(2), { ino: late, nlink: 1 })
})

t.test('a replica downloads a checkpoint whose mirror has failed, has lost its trainer or differs', async t => {
  const { replica, begin, end, offer, copyOf } = await replicaWithMirrors(t)
  await begin(1)
  await offer(1)
  await replica.files.endMirror(replica.job, checkpointName(1))
  await copyOf(1)

  replica.job.workers.set('a/cpu0', {} as never)
  t.ok(await begin(2))
  await offer(2)
  replica.job.workers.clear()
  await copyOf(2)

  await end(3, await begin(3), 'another state')
  await offer(3)
  await copyOf(3)
  t.equal(await begin(4), null, 'the next one would differ too')
})

t.test('a replica gives up the download of a checkpoint once it has a mirror of a newer one', async t => {
  const { replica, stateOf, begin, end, offer, copyOf } = await replicaWithMirrors(t)
  const { promise: copied, resolve } = Promise.withResolvers<void>()
  beforeNextRequest(replica, async () => {
    await end(2, await begin(2))
    await offer(2)
    await copyOf(2)
    resolve()
  })
  await offer(1)
  await copied
  t.notOk(replica.job.files.has(stateOf(1)) && replica.job.files.has(`checkpoints/${checkpointName(1)}/manifest.json`))
})

t.test("once the job has ended, a trainer's wait for a replaced snapshot goes on with the last one", async t => {
  const [replica, holder] = await readerAndHolder(t, jobOf({ scriptArgs: [] }))
  const [first, last] = ['00000001000000010000', '00000001000000020000'].map(id => snapshotFile(id))
  await save(holder, [first!])
  await until('the offer', () => replica.files.list(replica.job).length > 0)
  beforeNextRequest(replica, async () => {
    for (const stop of replica.files.start()) t.teardown(stop)
    replica.job.result = { state: 'done', message: '', step: 2, samples: 2, finished: 0 }
    await save(holder, [last!])
    await until('the last one is copied', () => replica.job.files.has(last!))
  })
  t.same(await replica.files.snapshotPaths(replica.job, '', 'background'), [join(replica.job.folder, last!)])
  t.notOk(replica.job.files.has(first!))
})

t.test('the wait for a snapshot ends soon only if both its trainer and a node are lost', async t => {
  const [reader, holder] = await readerAndHolder(t, jobOf({ scriptArgs: [] }))
  const [first, second, third] = ['00000001000000010000', '00000001000000020000', '00000001000000030000']
  const locator = new Locator({
    locateSnapshot: (id, options) => reader.files.snapshotPaths(reader.job, id, 'awaited', options),
    offer: async () => {}
  })
  const saveLate = async (id: string, located: Promise<string[]>) => {
    await sleep(1500)
    await save(holder, [snapshotFile(id)])
    t.same(await located, [join(reader.job.folder, snapshotFile(id))])
  }
  await save(holder, ['model.onnx'])
  await locator.afterLoss(first, () => saveLate(first, locator.locate(first)))

  const { alive } = reader.mesh
  reader.mesh.alive = () => ['a']
  const started = performance.now()
  const [lost, later] = [t.rejects(locator.locate(second), /no live node holds/), locator.locate(third)]
  await locator.afterLoss(second, async () => void (await lost))
  t.ok(performance.now() - started < 10_000)
  reader.mesh.alive = alive
  await saveLate(third, later)
})

t.test("a listing waits for the files that the job's result names", async t => {
  const [reader, holder] = await readerAndHolder(t)
  await save(holder, checkpointFiles(checkpointName(1)))
  await holder.files.offer(holder.job, [])
  reader.job.result = { state: 'done', message: '', step: 2, samples: 2, finished: 0, files: ['model.onnx'] }
  const listing = reader.files.resultOffered(reader.job).then(() => reader.files.list(reader.job).map(({ name }) => name))
  await save(holder, [...checkpointFiles(checkpointName(2)), 'model.onnx'])
  t.ok((await listing).includes('model.onnx'))
  t.same(mainFilesOf(holder.job), ['checkpoints/00000002/manifest.json', 'model.onnx'])
})

t.test('the wait for a replica lasts as long as the copy progresses', async t => {
  const [replica, holder] = await readerAndHolder(t)
  for (const stop of replica.files.start()) t.teardown(stop)
  let now = performance.now()
  t.intercept(performance, 'now', { value: () => now })
  const { request } = replica.mesh
  const priorities = new Set<string>()
  replica.mesh.request = async (...parameters) => {
    priorities.add(decode(parameters[2]).priority)
    const reply = await request(...parameters)
    now += 5000
    await sleep(30)
    return reply
  }
  await save(holder, ['model.onnx'], 2 ** 20)
  t.ok(await holder.files.copied(holder.job, ['model.onnx']))
  t.same([...priorities], ['background', 'awaited'], 'the replica learns that somebody waits')
})

t.test('the checkpoints of an abandoned history do not supersede those that the job has written since', async t => {
  const [kept, returned] = await readerAndHolder(t)
  const write = async ({ job, files }: Party, step: number, generation: number, generationStart: number, count = 2) => {
    const names = checkpointFiles(checkpointName(step)).slice(-count)
    mkdirSync(dirname(join(job.folder, names[0]!)), { recursive: true })
    for (const name of names)
      writeFileSync(join(job.folder, name), JSON.stringify({ step, epoch: 0, position: 0, generation, generationStart }))
    await files.offer(job, names)
  }
  const listed = ({ job, files }: Party) => completeCheckpoints(files.list(job).map(file => file.name)).map(Number)
  const start = async () => (await kept.files.beginning(kept.job)).step
  for (const step of [50, 60, 70, 80]) await write(returned, step, 1, 0)
  await write(kept, 5, 2, 80)
  t.equal(await start(), 80, 'a trainer that was left behind proves no return')
  await write(kept, 20, 3, 10, 1)
  t.equal(await start(), 80, 'nor does an incomplete checkpoint')
  await write(kept, 20, 3, 10)
  t.same([await start(), listed(kept)], [20, [20, 5]])
  await write(returned, 30, 4, 25)
  t.equal(await start(), 30, 'a node with four higher steps offers its new checkpoint')
  kept.mesh.alive = () => ['a']
  t.same(listed(kept), [30, 20, 5], 'the offer of a node that is down is treated alike')
})

for (const use of ['resumes', 'replicates']) {
  t.test(`a node that ${use} does not pair a state with the manifest of another checkpoint of that step`, async t => {
    const [reader, holder] = await readerAndHolder(t)
    const names = checkpointFiles(checkpointName(1))
    const write = async ({ job, files }: Party, written: string[], position: number) => {
      mkdirSync(dirname(join(job.folder, name)), { recursive: true })
      for (const file of written) writeFileSync(join(job.folder, file), JSON.stringify({ step: 1, epoch: 0, position, file }))
      await files.offer(job, written)
    }
    await write(reader, [name], 12)
    await write(holder, names, 8)
    if (use === 'resumes') {
      t.match(await reader.files.beginning(reader.job), { step: 1, position: 8 })
      await reader.files.checkpointPaths(reader.job, checkpointName(1))
    } else {
      reader.files.followLineage(reader.job)
      t.ok(await holder.files.copied(holder.job, names))
    }
    for (const file of names) t.equal(JSON.parse(readFileSync(join(reader.job.folder, file), 'utf8')).position, 8)
  })
}

t.test('the submitter frees a fetched checkpoint that another node has, and takes it back before that stops', async t => {
  const [other, submitter] = await readerAndHolder(t, {
    ...jobOf({ scriptArgs: [] }),
    submitter: 'b'
  })
  const { job, files, mesh } = submitter
  mesh.alive = () => ['a', 'b']
  const [state, manifest] = checkpointFiles(checkpointName(1))
  await save(submitter, [state], MIN_FREED_BYTES)
  await save(submitter, [manifest, 'model.safetensors'], 10)
  job.result = other.job.result = { state: 'done', message: '', step: 1, samples: 1, finished: 0 }
  const context = { ...submitter, jobs: tableOf(job), clock: systemClock, logger: silentLogger }
  const isOffered = async ({ isProtected = false, stays = async () => true }) => {
    await new SpareCopies({ ...context, isProtected: () => isProtected, stays }).update(job)
    return decode(mesh.records.get('job-files', `${job.record.job}/b`)!.payload).some(({ name }) => name === state)
  }
  t.ok(await isOffered({}), 'no other node has it')
  await other.files.take(other.job, files.list(job))
  t.ok(await isOffered({ isProtected: true }))
  t.ok(await isOffered({ stays: () => Promise.reject(new Error('no answer')) }))
  t.notOk(await isOffered({}))
  await until('the deletion', () => !existsSync(dirname(join(job.folder, state))))
  t.ok(existsSync(join(job.folder, 'model.safetensors')))
  t.ok(needsCopy(other, other.job, 'a'), 'a drain of the other node waits')
  await isOffered({ stays: async () => false })
  await other.files.copied(other.job, [state, manifest])
  t.ok(readFileSync(join(job.folder, state)).equals(Buffer.alloc(MIN_FREED_BYTES, state)))
  t.notOk(needsCopy(other, other.job, 'a'))
})

t.test('a node notices an edit through a hard link before it uses the file, and gets it back from another node', async t => {
  const [other, own] = await readerAndHolder(t)
  own.mesh.alive = () => ['a', 'b']
  const [state] = checkpointFiles(checkpointName(1))
  const [expected, linked] = [Buffer.alloc(2 ** 21, state), join(t.testdirName, 'linked')]
  await save(own, [state], expected.length)
  const path = await own.files.locate(own.job, state)
  t.ok(await own.files.noticesEdits(path))
  linkSync(path, linked)
  utimesSync(linked, 1, 1)
  await until('the offer', () => other.files.list(other.job).length > 0)
  await until('a file that has only got another time is served', () =>
    other.files.take(other.job, other.files.list(other.job)).then(
      () => true,
      () => false
    )
  )
  await until('the offer of the copy', () => offersOf(own.mesh, own.job).length === 2)
  writeFileSync(linked, 'edit', { flag: 'r+' })
  t.ok((await buffer(own.files.read(own.job, state))).equals(expected))
  t.match(readFileSync(linked, 'utf8').slice(0, 10), /^edit/)
})

for (const when of ['another node asks for it', 'the node has restarted']) {
  t.test(`an edited file is no longer offered once ${when}`, async t => {
    const [other, own] = await readerAndHolder(t)
    const [state] = checkpointFiles(checkpointName(1))
    await save(own, [state, 'model.onnx'], 2 ** 21)
    await until('the offer', () => other.files.list(other.job).length > 0)
    linkSync(join(own.job.folder, state), join(t.testdirName, 'linked'))
    writeFileSync(join(t.testdirName, 'linked'), 'edit', { flag: 'r+' })
    utimesSync(join(t.testdirName, 'linked'), 1, 1)
    if (when === 'another node asks for it') await t.rejects(other.files.locate(other.job, state), NotFoundError)
    else {
      own.job.files.clear()
      await own.files.discover(own.job)
    }
    await until('the offer to end', () => other.files.list(other.job).every(({ name }) => name !== state))
    t.ok(existsSync(join(t.testdirName, 'linked')))
  })
}

t.test('a client still gets the rest of a snapshot whose only copy of an object has been edited, also after a restart', async t => {
  const [, own] = await readerAndHolder(t, jobOf({ scriptArgs: [] }))
  const [first, second] = ['00000001000000010000', '00000001000000020000']
  const names = [`snapshots/${first}--0.object`, snapshotFile(first, undefined, 1), snapshotFile(second, first)]
  await save(own, names, 2 ** 21)
  own.job.result = { state: 'done', message: '', step: 1, samples: 1, finished: 0 }
  appendFileSync(join(own.job.folder, names[0]!), 'edit')
  const listed = async () => (await listWholeFiles(own.files, own.job)).map(({ name, isEdited = false }) => [name, isEdited])
  const expected = names.map(name => [name, name === names[0]])
  await own.files.verifyResults(own.job)
  t.same(await listed(), expected)
  t.same(own.files.list(own.job), [], 'no trainer would start from it')
  own.job.files.clear()
  own.job.editedFiles.clear()
  await own.files.discover(own.job)
  t.same(await listed(), expected)
  t.equal((await buffer(own.files.read(own.job, names[2]!))).length, 2 ** 21)
})

t.test('a model that was written twice is read from the version whose pieces are all there', async t => {
  const [reader, holder] = await readerAndHolder(t)
  const pieceOf = (text: string) => `tensors/${hash('sha256', text)}`
  const indexOf = (digit: string, piece: string) => ({
    [`tensors/model.safetensors.6.${digit.repeat(64)}`]: JSON.stringify({ format: 1, extents: [3, 0].map(offset => [piece, offset, 3]) })
  })
  const stored = { ...indexOf('0', pieceOf('lost')), ...indexOf('1', pieceOf('abcdef')), [pieceOf('abcdef')]: 'abcdef' }
  mkdirSync(join(holder.job.folder, 'tensors'), { recursive: true })
  for (const [name, content] of Object.entries(stored)) writeFileSync(join(holder.job.folder, name), content)
  await holder.files.offer(holder.job, Object.keys(stored), { waits: false })
  await until('the offer', () => reader.files.list(reader.job).length > 0)
  t.match(await listWholeFiles(reader.files, reader.job), { length: 1, 0: { name: 'model.safetensors', bytes: 6 } })
  const file = (await findInPieces(reader.files, reader.job, 'model.safetensors'))!
  for (let offset = 0; offset <= 6; offset++)
    t.equal(await text(readPieces(reader.files, reader.job, file, undefined, offset)), 'defabc'.slice(offset))
  const lost = { ...file, index: Object.keys(stored)[0] }
  await t.rejects(text(readPieces(reader.files, reader.job, lost)), /no live node holds model.safetensors of job/)
})

async function save({ job, files }: Party, names: readonly string[], bytes = 300_000): Promise<void> {
  for (const name of names) {
    mkdirSync(dirname(join(job.folder, name)), { recursive: true })
    writeFileSync(join(job.folder, name), Buffer.alloc(bytes, name))
  }
  await files.offer(job, [...names], { waits: false })
}

function beforeNextRequest({ mesh }: Party, action: () => Promise<void>): void {
  const { request } = mesh
  mesh.request = async (...parameters) => {
    mesh.request = request
    await action()
    return await request(...parameters)
  }
}

/** Creates two nodes that know the same job. Neither replicates the other's files. */
async function readerAndHolder(t: Test, record = jobOf()): Promise<[Party, Party]> {
  const meshes = await Meshes.of(t, ['a', 'b'])
  t.testdir({ a: {}, b: {} })
  const [reader, holder] = ['a', 'b'].map(peer => {
    const folder = join(t.testdirName, peer)
    const job = localJob(record, folder)
    const mesh = { ...meshes.node(peer).mesh, allMembersUp: () => true } as unknown as Mesh
    const closing = new AbortController()
    const context = { mesh, logger: silentLogger, folder, jobs: tableOf(job), closed: closing.signal }
    const store = new ContentStore({ ...context, folder: join(folder, 'partial') })
    for (const stop of [...store.start(), () => closing.abort()]) t.teardown(stop)
    const files = new Files({ ...context, store })
    t.teardown(async () => await job.journal.flush())
    return { job, mesh, files, folder }
  }) as [Party, Party]
  // The holder keeps no replicas, because a copy in progress could be written into a folder that is being removed.
  holder.mesh.alive = () => ['a']
  for (const stop of holder.files.start()) t.teardown(stop)
  return [reader, holder]
}

interface Party {
  job: LocalJob
  mesh: Mesh
  files: Files
  folder: string
}
