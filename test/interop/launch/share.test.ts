// `mesh run --share` on hosts that share no disk. The reference is what plain Python reads on the submitter's host.
import { readdirSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { Network, networkUnavailable, startMesh, startNode } from '../../hosts/index.ts'
import { until } from '../../processes/cluster.ts'
import { IN_PROJECT, noise, plainDigest } from '../fixtures/share/project.ts'
import { findPython } from '../support/programs.ts'

const { path: python, skip } = findPython()
const timeout = 600_000
t.setTimeout(timeout)

const SMALL_FILES = 'for i in $(seq 3000); do echo $i > "data/small/é $i.txt"; done; touch data/empty data/.hidden'
const PATHS = 'data ~/labels.csv'
const SHARE = '--share data --share ../labels.csv'
/** Another program's writes are not seen by Python. */
const SPOIL = `import os; os.system("cd data; chmod u+w small/*7.txt; echo x > 'small/é 7.txt'; touch added")`

t.test('shared files reach every host', { skip: skip || networkUnavailable(), timeout }, async t => {
  const network = new Network(t, { python })
  const [a, b] = [network.addHost('a'), network.addHost('b')]
  const [inviter] = await startMesh([a], ['--python'])
  const second = await startNode(b, ['--python', '--label', 'pool=late'], { invitedBy: inviter })
  a.write({
    'project/digest.py': new URL('../fixtures/share/digest.py', import.meta.url),
    'project/spoil.py': SPOIL,
    'project/data/large.bin': noise('large', 110e6),
    'labels.csv': 'cat,dog\n'
  })
  await a.output(`mkdir data/small; ${SMALL_FILES}; ln -s ~/labels.csv data/link`, IN_PROJECT)
  /** Runs the script on both hosts, and returns what it has printed and how much the second host has received. */
  const digestOnBoth = async () => {
    const before = b.traffic().received
    const text = await a.output(`mesh run digest.py --nnodes 2 --all-trainers ${SHARE} -- ${PATHS}`, IN_PROJECT)
    const expected = await plainDigest(a, PATHS)
    for (const { name } of [a, b]) t.match(text, `${name} read ${expected}`)
    return { text, received: b.traffic().received - before }
  }

  const first = await digestOnBoth()
  t.match(first.text, /shared: 3,004 files \(110 MB\)/)
  t.match(first.text, /receiving \S+data: .* of 110 MB/)

  a.write({ 'project/data/small/é 1.txt': 'edited' })
  t.ok((await digestOnBoth()).received < 3e6, 'a second job sends only what has changed')

  await a.output(`mesh run spoil.py --nnodes 2 --name spoil ${SHARE}`, IN_PROJECT)
  await until('both nodes to report the writes', async () => {
    const log = await a.output('mesh logs spoil')
    return log.includes('é 7.txt was changed') && log.includes('a script added data/added')
  })
  t.equal(a.read('project/data/small/é 7.txt'), '7\n', "the user's file is untouched")
  t.ok((await digestOnBoth()).received < 3e6, 'only the spoiled files are sent again')

  const missing = await a.run('mesh run digest.py --nnodes 2 --max-restarts 0 --share data -- ../labels.csv', IN_PROJECT)
  t.match(missing, { code: 1, text: /failed: .*FileNotFoundError.*--share PATH/ })

  const small = network.addHost('small', { diskMegabytes: 600 })
  await startNode(small, ['--python', '--label', 'disk=small'], { invitedBy: second })
  const full = await a.run(`mesh run digest.py --wait --where disk=small ${SHARE}`, IN_PROJECT)
  t.match(full, { code: 1, text: /failed: .*data needs \d+ MB on small.*only \d+ MB free/ })
  t.ok(small.traffic().received < 10e6, 'the space is checked first')

  const submitted = await plainDigest(a, PATHS)
  await a.output(
    `mesh run digest.py --detach --name late --wait --nnodes 2 --all-trainers --where pool=late ${SHARE} -- ${PATHS}`,
    IN_PROJECT
  )
  a.write({ 'labels.csv': 'edited after the submission' })
  const { job } = await second.client.job('late')
  await until('a copy of the project', () => readdirSync(join(second.stateDir, 'jobs', job)).includes('packages.json'))
  a.powerOff()
  await startNode(network.addHost('late'), ['--python', '--label', 'pool=late'], { invitedBy: second })
  t.match(await b.output('mesh logs late --all-trainers'), `late read ${submitted}`, 'the submitter is not needed')

  t.match(await b.output('mesh retention'), /SHARED.*\n(.*\n)*\S+project\/data +110 MB/)
  await until('the copies to expire', async () => (await second.client.retention({ maxAgeMs: 1000 })).shared === undefined)
  t.same(readdirSync(join(second.stateDir, 'shared')), [])
})
