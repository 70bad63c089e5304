// Runs examples/gossip-sgd.ts and examples/best-model.ts from the installed npm package, on three hosts through a join and a power cut.
// GRADMESH_NPM_PROJECT may name a project that has the package, which saves the minutes of packing and installing it.
import { execFile } from 'node:child_process'
import { chmodSync, mkdtempSync, rmSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { promisify } from 'node:util'
import t, { type Test } from 'tap'
import { parseAddress } from '../../../../actors/client.ts'
import { openDataset } from '../../../../index.ts'
import { type HostNode, Network, networkUnavailable, startMesh, startNode } from '../../../hosts/index.ts'
import { until } from '../../../processes/cluster.ts'

t.setTimeout(1_800_000)
const options = { skip: networkUnavailable(), timeout: 600_000 }
const WAIT_MS = 150_000

async function install(): Promise<string> {
  const folder = mkdtempSync(join(tmpdir(), 'gm-examples-'))
  t.teardown(() => rmSync(folder, { recursive: true, force: true }))
  chmodSync(folder, 0o755)
  const script = join(import.meta.dirname, '../../../../scripts/check-install.ts')
  await promisify(execFile)(process.execPath, [script, 'tarball', '--prepare-only', '--folder', folder])
  return join(folder, 'tarball')
}

const project = options.skip ? '' : (process.env['GRADMESH_NPM_PROJECT'] ?? (await install()))
const launcher = join(project, 'node_modules/.bin/mesh')
const example = (name: string) => join(project, 'node_modules/gradmesh/examples', name)
const mesh = ({ host }: HostNode, ...args: string[]) => host.output([launcher, ...args])
const call = (node: HostNode, address: string, method: string, argument?: unknown): Promise<any> =>
  node.client.actors
    .at<any>({ name: parseAddress(address).actor }, parseAddress(address).key)
    .call(method, argument, { idempotent: true, deadline: 90_000 })
const active = async (node: HostNode, name: string) =>
  (await node.client.actors.actors()).filter(({ address }) => address.startsWith(`${name}/`))

function hosts(t: Test) {
  const network = new Network(t, { folders: [project] })
  return ['a', 'b', 'c'].map(name => network.addHost(name))
}

t.test('gossip SGD fits a model that no worker can fit alone', options, async t => {
  const [first, second, third] = hosts(t)
  const a = await startNode(first, [], { launcher })
  await mesh(a, 'deploy', example('gossip-sgd.ts'))
  const errorOf = async (node: HostNode) => {
    const weights = await call(node, `sgd/${node.peer}/cpu:0`, 'weights')
    return Math.hypot(...Array.from({ length: 64 }, (_, i) => weights[i] - Math.sin(i)))
  }
  const learns = async (node: HostNode) => {
    await until('its worker', async () => (await active(node, `sgd/${node.peer}`)).length === 1, WAIT_MS)
    await until(`${node.host.name} to find the true weights`, async () => (await errorOf(node)) < 0.05, WAIT_MS)
  }
  await until('100 rounds alone', async () => /round 100, peers 0/.test(await mesh(a, 'logs', 'sgd/', '--no-follow')), WAIT_MS)
  t.ok((await errorOf(a)) > 0.5, '48 samples do not determine 64 weights')

  const [b, c] = await Promise.all([second, third].map(host => startNode(host, [], { launcher, invitedBy: a })))
  for (const node of [a, b, c]) await learns(node)

  first.powerOff()
  await until(
    'the survivors to go on as a pair',
    async () => /skipped a.*peers 1/s.test(await mesh(b, 'logs', 'sgd/', '--no-follow')),
    WAIT_MS
  )
  first.powerOn()
  await learns(await startNode(first, [], { launcher }))

  await mesh(c, 'undeploy', 'sgd')
  await until('free devices', async () => (await b.client.status()).members.every(({ devices }) => devices.every(({ free }) => free)))
})

t.test('the workflow trains three models once each and serves the best', options, async t => {
  const [first, second, third] = hosts(t)
  const nodes = await startMesh([first, second], [], { launcher })
  const [a] = nodes
  await mesh(a, 'deploy', example('best-model.ts'))
  await mesh(a, 'policy', '--jobs', 'search', '--add')
  await mesh(a, 'call', 'search/first', 'start', '"digits"')
  await until('three jobs', async () => (await a.client.jobs()).length === 3, WAIT_MS)
  const trains = async ({ client }: HostNode) => (await client.status()).trainers.some(({ step }) => step > 0)
  const joiner = await startNode(third, [], { launcher, invitedBy: a })
  nodes.push(joiner)
  await until('the new node to train', () => trains(joiner), WAIT_MS)

  const [{ node: owner }] = await active(a, 'search')
  const victim = nodes.find(({ peer }) => peer === owner)!
  const survivor = nodes.find(node => node !== victim)!
  await until("the workflow's node to train", () => trains(victim), WAIT_MS)
  t.equal((await call(survivor, 'search/first', 'status')).best, undefined, 'the workflow is under way')
  victim.host.powerOff()

  const status = () => call(survivor, 'search/first', 'status')
  await until('the best model', async () => (await status()).best !== undefined, WAIT_MS).catch(async error => {
    const jobs = (await survivor.client.jobs()).map(({ state, step, message }) => ({ state, step, message }))
    throw new Error(`${error.message}: ${JSON.stringify([await status(), jobs])}\n${survivor.command.output()}`)
  })
  const jobs = await survivor.client.jobs()
  t.same(
    jobs.map(({ spec, state, owner }) => [spec.lr, state, owner]),
    [0.0001, 0.02, 0.001].map(lr => [lr, 'done', 'actor:search'])
  )
  t.equal((await status()).best.job, jobs.toSorted((x, y) => y.accuracy! - x.accuracy!)[0].job)

  const digits = await openDataset('digits')
  t.teardown(() => digits.close())
  const [pixels, label] = [new Float32Array(28 * 28), new Int32Array(1)]
  let correct = 0
  for (let sample = 0; sample < 100; sample++) {
    digits.test!.read([sample], pixels, label)
    if ((await call(survivor, 'search/first', 'classify', pixels)) === label[0]) correct++
  }
  t.ok(correct >= 80, `it recognizes ${correct} of 100 digits`)
})
