// People who are no members use a mesh of two nodes over TLS. The first node has a data root, which contains its own state folder.
import { existsSync, mkdirSync, readdirSync, readFileSync, symlinkSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { ControlClient } from '../../../../cli/control/client.ts'
import { archiveOf, type Entry } from '../../../../files/projects/index.ts'
import { type Role, UPLOAD_PREFIX } from '../../../../node/service-types.ts'
import type { JobSpec } from '../../../../training/index.ts'
import { Transport } from '../../../../web/client/index.ts'
import { Cluster, type ClusterNode, spec, until } from '../../../processes/cluster.ts'
import { HTTPS_FLAGS, laptopOf, serverOf } from '../../../processes/team.ts'

t.setTimeout(900_000)
const cluster = await Cluster.create(t, { fullSpeed: true })
const [root, stateOfA] = [join(cluster.folder, 'data'), join(cluster.folder, 'data', 'a')]
mkdirSync(root)
const flagsOfA = [...HTTPS_FLAGS, '--data-root', root, '--max-upload', '2MB']
const a = await cluster.join('data/a', flagsOfA)
let b = await cluster.join('b', HTTPS_FLAGS)
await cluster.members(2)
const [alice, bob] = [await laptopOf(cluster, a, 'alice', 'submit'), await laptopOf(cluster, b, 'bob', 'submit')]

const table = `x,y,label\n${Array.from({ length: 128 }, (_, i) => `${i % 7},${i % 2},${i % 2 ? 'odd' : 'even'}\n`).join('')}`
const model = 'layers:\n  - { type: innerProduct, outputs: classes }\n'

async function endpointOf(node: ClusterNode, token: string) {
  const { url, fingerprint } = await serverOf(node)
  return { url: new URL(url), token, fingerprint }
}

async function clientOf(node: ClusterNode, name: string, role: Role) {
  const endpoint = await endpointOf(node, (await a.client.access.createToken({ name, role })).token)
  const client = new ControlClient(endpoint)
  /** Submits exactly this specification and these files, as a client that does not follow the rules would. */
  const submit = (fields: Partial<JobSpec>, files: Record<string, string | Partial<Entry>> = {}) => {
    const entries = Object.entries(files).map(([path, file]): Entry => {
      return { path, type: 'file', modified: 0, ...(typeof file === 'string' ? { bytes: file.length } : { bytes: 0, ...file }) }
    })
    async function* read({ path, bytes }: Entry): AsyncGenerator<Uint8Array> {
      const file = files[path]
      yield typeof file === 'string' ? Buffer.from(file) : Buffer.alloc(Math.max(0, bytes))
    }
    return client.submit(spec({ trainers: 1, ...fields }), { upload: archiveOf(entries, read) })
  }
  return { client, submit, transport: new Transport(endpoint) }
}

t.test('a person with a submit token trains her model on her data on both nodes, then resumes and tests it', async t => {
  writeFileSync(join(alice.home, 'table.csv'), table)
  writeFileSync(join(alice.home, 'net.yaml'), model)
  const train = ['train', '--model', 'net.yaml', '--data', 'table.csv', '--test-fraction', '0.25', '--epochs', '1', '--batch', '8']
  t.match(await alice.mesh(...train), { code: 2, text: /outside this node's data roots.*pass --share-data/ })
  const trained = await alice.mesh(...train, '--share-data', '--trainers', '2', '--out', 'run', '--json')
  t.equal(trained.code, 0, trained.text)
  t.ok(existsSync(join(alice.home, 'run', 'model.onnx')))
  const status = await b.client.job(trained.last('result').job)
  t.match(status, { owner: 'alice', state: 'done', samples: 96 })
  t.match(trained.last('generation').members, { length: 2 })
  t.ok(status.spec.data.startsWith(join(alice.home, 'table.csv')), 'the job shows her own path')

  const resumed = await alice.mesh('train', '--resume', 'run', '--epochs', '2', '--trainers', '1', '--share-data', '--json')
  t.match(resumed.last('result'), { state: 'done' }, resumed.text)
  const tested = await alice.mesh('test', 'run', '--share-data', '--trainers', '1', '--json')
  t.match(tested.last('test'), { samples: 32, accuracy: resumed.last('result').accuracy }, tested.text)
  await until('the uploads to be deleted', () => readdirSync(join(stateOfA, 'uploads')).length === 0)
})

t.test("only a job's owner or an admin stops or deletes it, and nobody else can make it wait to be deleted", async t => {
  const waiting = ['train', '--model', 'mlp', '--data', 'digits', '--where', 'room=none', '--wait', '--detach', '--json']
  const [first, second] = [await alice.mesh(...waiting), await alice.mesh(...waiting)].map(result => result.last('submitted').job)
  t.match(await bob.mesh('stop', first), { code: 2, text: new RegExp(`job ${first} belongs to alice`) })
  t.match(await bob.mesh(...waiting, '--after', first), { code: 2, text: /only an admin may wait for the job of another person/ })
  t.match(await a.client.job(first), { state: /waiting|starting/, stoppedBy: undefined })
  t.match(await alice.mesh('stop', first), { code: 0 })
  const carol = await clientOf(b, 'carol', 'admin')
  await carol.client.stop(second)
  t.match(await bob.mesh('rm', first, '--force'), { code: 2, text: /belongs to alice/ })
  t.match(await Promise.all([first, second].map(job => b.client.job(job))), [{ stoppedBy: 'alice' }, { stoppedBy: 'carol' }])
  t.match(await alice.mesh('rm', first), { code: 0 })
  const { entries } = await a.client.access.audit()
  t.match(entries.at(-1), { user: 'carol', action: `POST /v1/jobs/${second}/stop`, status: 200 })
})

t.test("a submit token reads none of a node's files besides its data roots", async t => {
  const outside = join(cluster.folder, 'outside.csv')
  for (const path of [outside, join(stateOfA, 'private.csv'), join(root, 'public.csv')]) writeFileSync(path, table)
  symlinkSync(join(stateOfA, 'private.csv'), join(root, 'link.csv'))
  const [onA, onB] = [await clientOf(a, 'erin', 'submit'), await clientOf(b, 'erin', 'submit')]
  for (const data of [join(stateOfA, 'private.csv'), 'link.csv']) await t.rejects(onA.submit({ data }), /is in a state folder/)
  for (const data of [outside, `${UPLOAD_PREFIX}/../../../private.csv`])
    for (const { submit } of [onA, onB])
      await t.rejects(submit({ data, shareData: true }), /outside this node's data roots|in a state folder/)
  const net = join(cluster.folder, 'private.prototxt')
  writeFileSync(net, 'private text')
  for (const fields of [{ model: net }, { model: `${UPLOAD_PREFIX}/../../x.onnx` }, { weights: net }, { resume: stateOfA }])
    await t.rejects(onB.submit(fields), /only an admin may use the node's file/)
  const direct = onB.transport.json({ method: 'POST', path: '/jobs', body: spec({ model: net }) })
  await t.rejects(direct, /only an admin may use the node's file/)
  const solver = `net: "${net}"\nbase_lr: 0.1\nmax_iter: 1\nlr_policy: "fixed"\n`
  await t.rejects(onB.submit({ model: `${UPLOAD_PREFIX}/s.prototxt` }, { 's.prototxt': solver }), /the net '.*' was not found/)
  await t.rejects(onB.submit({}, { 'm.onnx': { type: 'link', target: net } }), /symbolic link/)
  await t.rejects(onB.submit({}, { '../escaped': 'text' }), /invalid entry/)
  await t.rejects(onB.submit({ priority: 9 }), /only an admin may raise --priority/)
  const { job } = await onA.submit({ data: 'public.csv', where: { room: 'none' }, wait: true })
  await onA.client.stop(job)
})

t.test('the node limits what one person has uploaded', async t => {
  const { submit, client } = await clientOf(a, 'frank', 'submit')
  const waiting = { where: { room: 'none' }, wait: true }
  await t.rejects(submit({}, { big: { bytes: 50e6 } }), { name: 'TooLargeError', message: /exceeds this node's limit of 2/ })
  await t.rejects(submit({}, { big: { bytes: 3e6 }, offset: { type: 'folder', bytes: -3e6 } }), /invalid entry/)
  const { job } = await submit(waiting, { first: { bytes: 1.5e6 } })
  await t.rejects(submit(waiting, { second: { bytes: 1.5e6 } }), /the unfinished jobs of frank have uploaded 1.5/)
  await client.stop(job)
  await client.stop((await submit(waiting, { second: { bytes: 1.5e6 } })).job)
  await until('the uploads to be deleted', () => readdirSync(join(stateOfA, 'uploads')).length === 0)
})

t.test('a revocation reaches a node that was down, and tokens outlast the node that created them', async t => {
  const ping = async (token: string) => new ControlClient(await endpointOf(b, token)).ping({ timeout: 60_000 })
  await b.kill()
  t.match((await a.client.access.revokeToken('bob')).warnings, [/may accept the token until catching up/])
  b = await cluster.join('b', HTTPS_FLAGS)
  await until('the revocation to arrive', async () => (await b.client.access.findToken(bob.token))?.revoked)
  await a.kill()
  t.match(
    (await b.client.revokeMember(a.peer)).warnings.join('\n'),
    /the submit token of alice, which was created on that node, stays valid/
  )
  await b.kill()
  b = await cluster.join('b', HTTPS_FLAGS)
  await t.resolves(ping(alice.token))
  await t.rejects(ping(bob.token), /the token was revoked/)
  const files = readdirSync(join(cluster.folder, 'b'), { withFileTypes: true }).filter(entry => entry.isFile())
  t.notOk(files.some(({ parentPath, name }) => readFileSync(join(parentPath, name)).includes(alice.token.split('.')[2])))
})
